-- Acquires a shared lock, a semaphore permit, or several locks atomically.
--
-- KEYS, per lock: lock, fencing token stream, wait queue, holder set. ARGV: value, `ttl_ms`,
-- `fences`, `waited_ms`.
--
-- On success, returns the first fencing token, or {first token, number of free permits} for a
-- semaphore. If a lock is unavailable, returns {0, pttl, value} of its holder, followed by the
-- lock's index (omitted for the first lock). The claim then gets none of the locks. A waiting claim
-- joins the wait queue of the unavailable lock.
--
-- The client can merge the requests of several non-waiting claims into one call of this script.
-- ARGV is then the word `merged`, followed by each claim's key count and arguments. The reply has
-- one result or error per claim.

-- The server time and a fencing token, cached across the claims of a merged call. `unused_fence`
-- goes only to claims whose locks have no holders and no waiters (`take_unused`). Such a claim then
-- holds its locks, so no lock gets the same token twice.
local time, unused_fence

-- Fast path: acquires the claim's locks. The caller must have checked that they have no holders and
-- no waiters.
local function take_unused(keys, value, ttl_ms, fences, mode)
  if mode then
    time = time or server_ms()
  end
  local fence, refused = fences == '1' and unused_fence, nil
  if not fence then
    fence, refused = draw_fences(keys[2], fences)
  end
  if refused then
    return refused
  end
  unused_fence = fence
  for i = 1, #keys, 4 do
    -- For a reader or a semaphore (`mode` is set), write the holder set (`keys[i + 3]`) before the
    -- lock itself. If the Redis user may not write that set, the script then fails before it takes
    -- the lock.
    if mode then
      redis.call('ZADD', keys[i + 3], time + ttl_ms, value)
      redis.call('PEXPIRE', keys[i + 3], ttl_ms)
    end
    redis.call('SET', keys[i], value, 'PX', ttl_ms)
  end
  local permits = mode and tonumber(mode)
  return permits and {fence, permits - 1} or fence
end

-- Fast path: a reader joins other readers and nobody is waiting. Returns nil if that does not
-- apply.
local function join_readers(keys, value, ttl_ms, fences, now)
  local lock, stream, queue, holders = unpack(keys)
  local held = redis.pcall('GET', lock)
  local last_end =
    type(held) == 'string' and mode_of(held) == 'shared' and not redis.pcall('LINDEX', queue, '0')
    and tonumber(redis.call('ZREVRANGE', holders, '0', '0', 'WITHSCORES')[2])
  if last_end and last_end > now and last_end <= now + ttl_ms then
    local fence, refused = draw_fences(stream, fences)
    if fence then
      -- Occasionally remove the entries that dead readers left behind.
      if now % 16 == 0 then
        redis.call('ZREMRANGEBYSCORE', holders, '-inf', now)
      end
      redis.call('ZADD', holders, now + ttl_ms, value)
      redis.call('PEXPIRE', holders, ttl_ms)
      redis.call('PEXPIRE', lock, ttl_ms)
    end
    return fence or refused
  end
end

-- Fast path: refuses an exclusive claim that does not wait, because another claim holds its one
-- lock. Returns nil if that does not apply.
local function refuse_if_held(keys, value, now)
  local held = redis.pcall('GET', keys[1])
  if type(held) == 'string' and not is_reserved(held) and token_of(held) ~= token_of(value) then
    return {0, redis.call('PTTL', keys[1]), oldest_holder(held, keys[4], now)}
  end
end

local function take_or_wait(keys, args, mode, now)
  local stream, permits = keys[2], mode and tonumber(mode)
  local value, ttl_ms, fences, waited_ms = unpack(args, 1, 4)
  -- Only a waiting claim has these arguments.
  local waiter = args[5] and {
    keep_ms = args[5], valid_ms = args[6], channel = args[7], request_number = args[8],
    calls = args[9], fences = 0
  }
  -- `args[FIRST_CHANNEL]` and up are the channels on which releases are published, one per lock.
  local FIRST_CHANNEL = 10
  local queues = wait_queues(value, now)
  local locks = {}
  for i = 1, #keys, 4 do
    locks[#locks + 1] = {
      name = keys[i], stream = stream, queue = keys[i + 2], holders = keys[i + 3]
    }
  end
  local is_repeated = waiter and waiter.request_number ~= '1'
  -- False for a new claim, which always joins the end of the wait queue. Only a claim that has
  -- waited is sorted into the queue by `since`. If a new claim were sorted too, it could overtake
  -- waiters after the server's clock was set back.
  local has_waited = waited_ms ~= '0' or is_repeated
  -- `since` is when the claim started waiting. A claim has the same `since` in the wait queues of
  -- all its locks, so all queues put the claims in the same order. Otherwise two multi-lock claims
  -- could each be ahead of the other in one queue, and deadlock.
  local since = now - waited_ms
  for i = 1, is_repeated and #locks or 0 do
    local text = queues.own_position(locks[i])
    since = math.min(since, text and queues.parse(text).since or since)
  end

  -- Returns the lock's value, false if it is free, or an error table.
  --
  -- Side effect: if the lock is free and another claim is first in the wait queue, grants the lock
  -- to that claim. A claim with `fences` = 0 is the exception: it must acquire the lock itself, so
  -- this function returns false.
  local function read_lock(lock)
    local held = redis.pcall('GET', lock.name)
    if held and not (type(held) == 'string' and is_reserved(held)) then
      return held
    end
    for _ = 1, 1000 do
      local text = redis.pcall('LINDEX', lock.queue, '0')
      local first = type(text) == 'string' and queues.parse(text)
      if not first or queues.is_own(first.value) or (first.is_valid and first.fences == '0') then
        return false
      end
      if first.is_valid then
        queues.grant_next(lock)
        return redis.pcall('GET', lock.name)
      end
      redis.pcall('LPOP', lock.queue)
    end
    return false
  end

  -- Returns true if this claim can acquire the lock now, without overtaking a waiter. Otherwise
  -- returns false, and the wait queue entries just ahead of and behind the claim.
  local function can_take(lock)
    if not mode and queues.is_own(lock.held) then
      return true
    end
    local can, count = not lock.held or queues.is_compatible(mode, mode_of(lock.held)), 0
    if lock.held and can then
      redis.call('ZREMRANGEBYSCORE', lock.holders, '-inf', now)
      if redis.pcall('ZSCORE', lock.holders, value) then
        return true
      end
      count = redis.call('ZCARD', lock.holders)
    end
    lock.has_holders = count > 0
    local texts, ahead, behind = redis.pcall('LRANGE', lock.queue, '0', '-1'), nil, nil
    lock.is_queue_empty = #texts == 0
    for i = 1, #texts do
      local position = queues.parse(texts[i])
      if queues.is_own(position.value) then
        break
      end
      if has_waited and position.since > since then
        behind = behind or texts[i]
      elseif position.is_valid then
        local other = mode_of(position.value)
        can = can and queues.is_compatible(mode, other) and count < (tonumber(other) or math.huge)
        count, ahead, behind = count + 1, position, nil
      end
    end
    return can and count < (permits or mode and math.huge or 1), ahead, behind
  end

  local function refuse(index, ahead, behind)
    local lock, left = locks[index], ahead and ahead.valid_until - now
    local holder = ahead and (is_gap(ahead) and '' or ahead.value)
    if lock.held then
      local ends, can_share =
        redis.call('PTTL', lock.name), queues.is_compatible(mode, mode_of(lock.held))
      local first = can_share and redis.call('ZRANGE', lock.holders, '0', '0', 'WITHSCORES')[2]
      -- If the claim can share the lock, `first` is the earliest expiry of a holder. A permit
      -- becomes free then, so shorten `ends` to that moment.
      ends = math.min(ends, first and first - now or ends)
      holder, left =
        oldest_holder(lock.held, lock.holders, now), math.min(can_share and left or ends, ends)
    end
    if waiter then
      waiter.since = since
      join_queue(lock, waiter, value, now, function(text) return text == behind end)
      mark(lock.name, lock.held or '')
    end
    for i = 1, is_repeated and #locks or 0 do
      if i ~= index then
        queues.release_holder(locks[i], redis.pcall('GET', locks[i].name), 0,
          args[FIRST_CHANNEL + i - 1])
      end
    end
    return {0, left, holder, index > 1 and index - 1 or nil}
  end

  for index, lock in ipairs(locks) do
    lock.held = read_lock(lock)
    if type(lock.held) == 'table' then
      return lock.held
    end
    local can, ahead, behind = can_take(lock)
    if not can then
      return refuse(index, ahead, behind)
    end
  end

  local fence, refused = draw_fences(stream, fences)
  if refused then
    return refused
  end
  local free_permits = permits
  -- The writes below cannot fail with OOM: Redis allows a script to keep writing once it has
  -- started, and `draw_fences` has already written.
  for _, lock in ipairs(locks) do
    -- Replace the lock's value if the claim is exclusive (no `mode`) or the lock has no holders.
    -- During a slot migration, the last holder releases in two steps: it leaves the holder set,
    -- then deletes the lock if the value is unchanged. If we acquired between these steps and kept
    -- the old value, that release would delete our lock.
    local is_new = not mode or lock.has_holders == false
    if is_new then
      redis.call('DEL', lock.holders)
    end
    if mode then
      redis.call('ZADD', lock.holders, now + ttl_ms, value)
    end
    if is_new then
      redis.call('SET', lock.name, value, 'PX', ttl_ms)
    end
    if mode then
      end_with_last(lock.name, lock.holders, now)
    end
    if permits then
      free_permits = math.min(free_permits, permits - redis.call('ZCARD', lock.holders))
    end
    if not lock.is_queue_empty then
      queues.leave(lock)
      if not mode then
        -- Mark this exclusive lock if waiters remain, so that its release checks the wait queue. If
        -- LINDEX finds no waiter, `mark` gets '' and does nothing.
        mark(lock.name, redis.pcall('LINDEX', lock.queue, '0') and value or '')
      elseif is_new then
        queues.notify_sharing(lock, 1, mode)
      end
    end
  end
  return permits and {fence, math.max(free_permits, 0)} or fence
end

local function acquire(keys, args)
  local value, ttl_ms, fences = args[1], args[2], args[3]
  -- Recognize a reader by the suffix of `value`, and call `mode_of` only for other claims, because
  -- its pattern match is slow.
  local mode = string.sub(value, -7) == '\tshared' and 'shared' or mode_of(value)
  local is_unused = true
  for i = 1, #keys, 4 do
    is_unused = is_unused and redis.pcall('EXISTS', keys[i], keys[i + 2], keys[i + 3]) == 0
  end
  if is_unused then
    return take_unused(keys, value, ttl_ms, fences, mode)
  end
  -- Clear `unused_fence`, the fencing token that `take_unused` reuses for the claims of a merged
  -- call. This claim may draw a newer token below, and a later claim that reused the cached one
  -- would then get a smaller token than this claim.
  time, unused_fence = server_ms(), nil
  return mode == 'shared' and #keys == 4 and join_readers(keys, value, ttl_ms, fences, time)
    or not mode and #keys == 4 and not args[5] and refuse_if_held(keys, value, time)
    or take_or_wait(keys, args, mode, time)
end

if ARGV[1] ~= 'merged' then
  return acquire(KEYS, ARGV)
end
local replies, last_key = {}, 0
for i = 2, #ARGV, 5 do
  local keys = {unpack(KEYS, last_key + 1, last_key + ARGV[i])}
  last_key = last_key + #keys
  -- Catch errors, so that one claim does not fail the others. An error reply must be a table, but
  -- `pcall` may return the error as a string.
  local has_ended, reply = pcall(acquire, keys, {unpack(ARGV, i + 1, i + 4)})
  replies[#replies + 1] = (has_ended or type(reply) == 'table') and reply or {err = tostring(reply)}
end
return replies
