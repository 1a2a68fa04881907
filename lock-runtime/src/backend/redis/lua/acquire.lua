-- Grants all of a claim's locks, or none.
--
-- KEYS: for each lock, the lock, its wait queue and its holder set. Then the fencing token stream,
-- and for a call with `once` its cached result. ARGV: see `request`.
--
-- Returns one of:
-- - {'granted', first fencing token, free permits}
-- - {'cached', result}, or with its length if that is more than `max_result_len`
-- - {'refused', arrival time, turns ahead, positions that the claim had}, then index, remaining ms
--   and value for each lock that refuses
-- - the same with 'unqueued', if the claim could not get its position
local claim = claim_of(ARGV[1])
local request = {
  ttl_ms = ARGV[2],
  fences = ARGV[3],
  waited_us = ARGV[4],
  max_result_len = ARGV[5],
  -- These are passed only if the claim joins the wait queue. See `QueueRequest`.
  arrival = tonumber(ARGV[6]),
  only_key = tonumber(ARGV[7]),
  only_looks = ARGV[8] == '1',
}
local waiter = ARGV[9] and waiter_at(9, request.ttl_ms)
local lock_count = math.floor((#KEYS - 1) / 3)
local stream = KEYS[3 * lock_count + 1]
local result_key = KEYS[3 * lock_count + 2]

-- Returns the holder or waiter that blocks the claim, and the ms until it expires.
local function blocker(lock)
  if not lock.value then
    local first = lock.entries[1]
    return first.value == GAP and '' or first.value, first.valid_until - now()
  end
  local left = redis.call('PTTL', lock.name)
  if is_compatible(claim.mode, lock.mode) then
    local first_end = redis.call('ZRANGE', lock.holders, '0', '0', 'WITHSCORES')[2]
    if first_end then
      left = math.min(left, first_end - now())
    end
  end
  if not lock.mode then
    return lock.value, left
  end
  return oldest_holder(lock.value, lock.holders, now(), 8), left
end

-- Appends WAITERS_FLAG to the lock's value, if its holder is an exclusive claim of this library.
local function set_waiters_flag(lock)
  local held = lock.value
  if not held or lock.mode or has_flag(held, WAITERS_FLAG)
    or not string.find(held, '^%x+%-%x+%-%x+%-%x+%-%x+ [^\t]*\t[^\t]*\t%d')
  then
    return
  end
  if redis.pcall('SET', lock.name, held .. WAITERS_FLAG, 'KEEPTTL').err then
    -- Redis 5 has no KEEPTTL. Add 1 ms, because PTTL rounds down.
    local left = redis.call('PTTL', lock.name)
    if left >= 0 then
      redis.pcall('SET', lock.name, held .. WAITERS_FLAG, 'PX', left + 1)
    end
  end
end

-- Returns true if the lock has room for its first waiter, which has not been told.
local function is_unsettled(lock)
  local first = lock.entries[1]
  if not first then
    return false
  end
  local is_free = not lock.value and not lock.is_reserved
  return is_free or (is_asleep(first) and fits(lock, first))
end

-- Takes the positions that the claim wants, gives up its others, and returns the reply.
local function refuse(locks, blockers, positions)
  local kind = 'refused'
  local turns = 0
  for index, lock in ipairs(locks) do
    local is_awaited = waiter and (not request.only_key or request.only_key == index)
    local has_left = false
    if is_awaited and (lock.refuses or entry_of(lock, claim)) then
      local ahead = join(lock, claim, waiter)
      if ahead then
        turns = math.max(turns, math.floor(ahead / capacity(claim.mode)))
      else
        kind = 'unqueued'
      end
      set_waiters_flag(lock)
    else
      has_left = leave(lock, claim)
    end
    -- Notify waiters only if something has changed. Otherwise they would wake each other forever.
    local first = lock.entries[1]
    if has_left or is_unsettled(lock) then
      settle(lock)
    elseif lock.is_reserved and first and first.token == claim.token then
      reserve(lock)
    end
  end
  local arrival = waiter and claim.since or 0
  local reply = {kind, arrival, turns, positions}
  for _, part in ipairs(blockers) do
    table.insert(reply, part)
  end
  return reply
end

local function grant(locks)
  if not claim.mode and is_holder(locks[1], claim) then
    -- Reacquiring a held lock must succeed even if the server is out of memory. PEXPIRE is allowed
    -- then, and Redis ignores its memory limit after a script's first write.
    redis.call('PEXPIRE', locks[1].name, request.ttl_ms)
  end
  local fence, refused = draw_fences(stream, request.fences)
  if refused then
    return refused
  end
  local most_holders = 0
  for _, lock in ipairs(locks) do
    take(lock, claim, request.ttl_ms)
    if leave(lock, claim) then
      settle(lock)
    end
    most_holders = math.max(most_holders, lock.count)
  end
  local permits = tonumber(claim.mode) or 0
  return {'granted', fence, math.max(permits - most_holders, 0)}
end

local locks = {}
local positions = 0
local arrival = request.arrival
for i = 1, lock_count do
  local lock = read_lock(KEYS[3 * i - 2], KEYS[3 * i - 1], KEYS[3 * i], stream, waiter and claim.token)
  if lock.error then
    return lock.error
  end
  local own = entry_of(lock, claim)
  if own then
    positions = positions + 1
    arrival = arrival or own.since
  elseif waiter and waiter.request_number ~= '1' then
    -- Nothing was granted to a claim before its first request for a position.
    adopt_grant(lock, claim)
  end
  locks[i] = lock
end
if arrival then
  claim.since = arrival
elseif waiter or request.waited_us ~= '0' then
  claim.since = now_us() - request.waited_us
else
  -- Behind all waiters, without asking for the time.
  claim.since = math.huge
end

local result = result_key and redis.call('GET', result_key)
if result then
  if leave(locks[1], claim) then
    settle(locks[1])
  end
  if #result > tonumber(request.max_result_len) then
    return {'cached', #result}
  end
  return {'cached', result}
end

local blockers = {}
for index, lock in ipairs(locks) do
  lock.refuses = not is_holder(lock, claim) and not fits(lock, claim)
  if lock.refuses then
    local value, left = blocker(lock)
    table.insert(blockers, index - 1)
    table.insert(blockers, left)
    table.insert(blockers, value)
  end
end
if #blockers > 0 or request.only_looks then
  return refuse(locks, blockers, positions)
end
return grant(locks)
