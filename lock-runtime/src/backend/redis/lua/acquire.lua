-- Grants all of a claim's locks, or none.
--
-- KEYS: for each lock, the lock, its wait queue and its holder set. Then the fencing token stream,
-- and for a call with `once` its cached result. Returns one of:
-- - {'granted', first fencing token, free permits}
-- - {'cached', result}, without the result if it is longer than `max_result_len`
-- - {'refused', arrival time, turns ahead, positions that the claim had}, then index, remaining ms
--   and value for each lock that refuses
-- - the same with 'unqueued', if the claim could not get its position
local claim = claim_of(ARGV[1])
local ttl_ms, fences, waited_us, max_result_len = unpack(ARGV, 2, 5)
-- These arguments are passed only if the claim joins the wait queue. See `QueueRequest`.
local arrival, only_key, only_looks = tonumber(ARGV[6]), tonumber(ARGV[7]), ARGV[8] == '1'
local waiter = ARGV[9] and {unpack(ARGV, 9)}
local count = math.floor((#KEYS - 1) / 3)
local stream, result_key = unpack(KEYS, 3 * count + 1)

local locks, positions = {}, 0
for i = 1, count do
  local lock = read_lock(KEYS[3 * i - 2], KEYS[3 * i - 1], KEYS[3 * i], stream, waiter and claim.token)
  if lock.error then
    return lock.error
  end
  local own = entry_of(lock, claim)
  -- Nothing was granted to a claim before its first request for a position.
  if waiter and not own and waiter[5] ~= '1' then
    adopt_grant(lock, claim)
  end
  locks[i], arrival = lock, arrival or own and own.since
  positions = positions + (own and 1 or 0)
end
claim.since = arrival or (waiter or waited_us ~= '0') and select(2, now()) - waited_us or math.huge

local result = result_key and redis.call('GET', result_key)
if result then
  if leave(locks[1], claim) then
    settle(locks[1])
  end
  return {'cached', #result <= tonumber(max_result_len) and result or nil}
end

-- Returns the holder or waiter that blocks the claim, and the ms until it expires.
local function blocker(lock)
  local first = lock.entries[1]
  if not lock.value then
    return first.value == GAP and '' or first.value, first.valid_until - now()
  end
  local left = redis.call('PTTL', lock.name)
  local first_end = is_compatible(claim.mode, lock.mode)
    and redis.call('ZRANGE', lock.holders, '0', '0', 'WITHSCORES')[2]
  left = first_end and math.min(left, first_end - now()) or left
  return oldest_holder(lock.value, lock.holders, lock.mode and now(), 8), left
end

local refusal = {'refused', waiter and claim.since or 0, 0, positions}
for index, lock in ipairs(locks) do
  lock.refuses = not is_holder(lock, claim) and not fits(lock, claim)
  if lock.refuses then
    local value, left = blocker(lock)
    for _, part in ipairs({index - 1, left, value}) do
      table.insert(refusal, part)
    end
  end
end

if refusal[5] or only_looks then
  for index, lock in ipairs(locks) do
    local has_left = false
    if waiter and (only_key or index) == index and (lock.refuses or entry_of(lock, claim)) then
      local ahead = join(lock, claim, waiter)
      if ahead then
        refusal[3] = math.max(refusal[3], math.floor(ahead / capacity(claim.mode)))
      else
        refusal[1] = 'unqueued'
      end
      set_waiters_flag(lock.name, lock.value)
    else
      has_left = leave(lock, claim)
    end
    -- Notify waiters only if something has changed. Otherwise they would wake each other forever.
    local first = lock.entries[1]
    local is_unsettled = first and (not lock.value and not lock.is_reserved or is_asleep(first) and fits(lock, first))
    if has_left or is_unsettled then
      settle(lock)
    elseif lock.is_reserved and select(2, entry_of(lock, claim)) == 1 then
      reserve(lock)
    end
  end
  return refusal
end

if not claim.mode and is_holder(locks[1], claim) then
  -- Reacquiring a held lock must succeed even if the server is out of memory. PEXPIRE is allowed
  -- then, and Redis ignores its memory limit after a script's first write.
  redis.call('PEXPIRE', locks[1].name, ttl_ms)
end
local fence, refused = draw_fences(stream, fences)
if refused then
  return refused
end
local free_permits = tonumber(claim.mode) or 0
for _, lock in ipairs(locks) do
  take(lock, claim, ttl_ms)
  if leave(lock, claim) then
    settle(lock)
  end
  free_permits = math.max(math.min(free_permits, (tonumber(claim.mode) or 0) - lock.count), 0)
end
return {'granted', fence, free_permits}
