-- Acquires a lock that others may hold, too, or several locks in one step.
-- KEYS: for each lock: lock, stream of fences, queue, set of holders.
-- Returns the first fence, or for a claim with permits {first fence, number of free permits}. Or returns {0, pttl, value} of somebody who
-- holds one of the locks, and the index of that lock unless it is 0. The claim joins the queue of that lock, and gets none of the others.
local stream = KEYS[2]
local value, ttl_ms, fences, waited_ms = ARGV[1], ARGV[2], ARGV[3], ARGV[4]
-- Only a claim that waits has these. After them, each lock has the channel of those who watch it outside the queue.
local waiter = ARGV[5] and {keep_ms = ARGV[5], valid_ms = ARGV[6], channel = ARGV[7], request_number = ARGV[8], calls = ARGV[9], fences = 0}
local FIRST_CHANNEL = 10

-- The suffix first, because the pattern takes as long as a command.
local mode = string.sub(value, -7) == '\tshared' and 'shared' or mode_of(value)
local permits = mode and tonumber(mode)

-- Mostly nobody holds the locks or waits for them.
local is_unused = true
for i = 1, #KEYS, 4 do
  is_unused = is_unused and redis.pcall('EXISTS', KEYS[i], KEYS[i + 2], KEYS[i + 3]) == 0
end
if is_unused then
  local ends = mode and server_ms() + ttl_ms
  local fence, refused = draw_fences(stream, fences)
  if refused then
    return refused
  end
  for i = 1, #KEYS, 4 do
    -- The set first: if the user lacks a permission for it, nothing is locked.
    if mode then
      redis.call('ZADD', KEYS[i + 3], ends, value)
      redis.call('PEXPIRE', KEYS[i + 3], ttl_ms)
    end
    redis.call('SET', KEYS[i], value, 'PX', ttl_ms)
  end
  return permits and {fence, permits - 1} or fence
end

local now = server_ms()
-- Or one more reader joins, and nobody waits.
if mode == 'shared' and #KEYS == 4 then
  local lock, queue, holders = KEYS[1], KEYS[3], KEYS[4]
  local held = redis.pcall('GET', lock)
  local last_end = type(held) == 'string' and mode_of(held) == mode and not redis.pcall('LINDEX', queue, '0')
    and tonumber(redis.call('ZREVRANGE', holders, '0', '0', 'WITHSCORES')[2])
  if last_end and last_end > now and last_end <= now + ttl_ms then
    local fence, refused = draw_fences(stream, fences)
    if fence then
      -- Now and then, because a dead reader leaves its entry.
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

local queues = wait_queues(value, now)
local locks = {}
for i = 1, #KEYS, 4 do
  locks[#locks + 1] = {name = KEYS[i], stream = stream, queue = KEYS[i + 2], holders = KEYS[i + 3]}
end
local is_repeated = waiter and waiter.request_number ~= '1'
-- A new call passes nobody, also if the server's clock was set back.
local has_waited = waited_ms ~= '0' or is_repeated
-- The time since which the claim waits. It decides about its place in a queue, also if it waited for another lock before. Otherwise
-- claims for several locks could refuse each other for ever.
local since = now - waited_ms
for i = 1, is_repeated and #locks or 0 do
  local text = queues.own_position(locks[i])
  since = math.min(since, text and queues.parse(text).since or since)
end

-- Returns the value in the lock, or false. An error is a table. If the lock is free without a release, the first waiter gets it,
-- if a release could grant it to that one.
local function read_lock(lock)
  local held = redis.pcall('GET', lock.name)
  if held and not (type(held) == 'string' and queues.is_reserved(held)) then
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

-- Returns true if this claim can have the lock now. If not, returns false, the waiter that is in its way, and the position that will be
-- behind the claim in the queue. Those before the claim get the lock first.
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
  local holder = ahead and (queues.is_gap(ahead) and '' or ahead.value)
  if lock.held then
    local ends, can_share = redis.call('PTTL', lock.name), queues.is_compatible(mode, mode_of(lock.held))
    local first = can_share and redis.call('ZRANGE', lock.holders, '0', '0', 'WITHSCORES')[2]
    -- A permit is free when the first of them ends.
    ends = math.min(ends, first and first - now or ends)
    holder, left = oldest_holder(lock.held, lock.holders, now), math.min(can_share and left or ends, ends)
  end
  if waiter then
    waiter.since = since
    queues.join(lock, waiter, function(text) return text == behind end)
    queues.mark(lock, lock.held or '')
  end
  for i = 1, is_repeated and #locks or 0 do
    if i ~= index then
      queues.release_holder(locks[i], redis.pcall('GET', locks[i].name), 0, ARGV[FIRST_CHANNEL + i - 1])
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
-- From here on, the server allows all writes, because the fence was one.
for _, lock in ipairs(locks) do
  -- Without holders, a release in steps is about to delete the lock with its old value (moving_slot.rs).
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
      -- The claim may have passed later waiters.
      queues.mark(lock, redis.pcall('LINDEX', lock.queue, '0') and value or '')
    elseif is_new then
      queues.notify_sharing(lock, 1, mode)
    end
  end
end
return permits and {fence, math.max(free_permits, 0)} or fence
