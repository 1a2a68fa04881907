-- Acquires a lock that others may hold, too, or several locks in one step. Runs after holders.lua, with its KEYS.
-- ARGV: those of acquire_or_wait.lua, and for each lock the channel for waiters outside the queue.
-- The ttl of a later grant is 0. If the ttl of the queue position is 0, the claim does not wait.
-- Returns the first fence, or for a claim with permits {first fence, number of free permits}. Or returns {0, pttl, value} of somebody who
-- holds one of the locks, and the index of that lock unless it is 0. The claim joins the queue of that lock, and gets none of the others.
local me, ttl = ARGV[1], tonumber(ARGV[2])
local is_first_request = ARGV[7] == '1'
-- The claim can join fewer holders than this.
local most = mode and (tonumber(mode) or math.huge) or 1
-- The time since which the claim waits. It decides about its place in a queue, also if it waited for another lock before. Otherwise
-- claims for several locks could refuse each other for ever.
local waits_since = now - ARGV[9]
-- A new call passes nobody, also if the server's clock was set back.
local has_waited = ARGV[9] ~= '0' or not is_first_request

-- Returns the value in the lock, or false. An error is a table. If the lock is free without a release, the first waiter gets it,
-- if it is one that can be granted it.
local function read_lock()
  local held = redis.pcall('GET', lock)
  if held and not (type(held) == 'string' and is_reserved(held)) then
    return held
  end
  for _ = 1, MAX_SKIPPED do
    local first = redis.pcall('LINDEX', queue, 0)
    if type(first) ~= 'string' then
      return false
    end
    local valid_until, grant_ttl, _, _, _, _, _, claim = split(first)
    local is_valid = valid_until and tonumber(valid_until) >= now
    if is_mine(claim) or (is_valid and grant_ttl == '0') then
      return false
    end
    if is_valid then
      grant()
      return redis.pcall('GET', lock)
    end
    redis.pcall('LPOP', queue)
  end
  return false
end

-- Returns true if this claim can have the lock now. If not, returns false, the waiter that is in its way, for how many ms, and the
-- position that will be behind the claim in the queue. Those before the claim get the lock first.
local function can_take(held)
  if held and is_mine(held) and not mode then
    return true
  end
  local can, count = not held or is_compatible(mode, mode_of(held)), 0
  if held and can then
    redis.call('ZREMRANGEBYSCORE', holders, '-inf', now)
    if own_value(is_first_request) then
      return true
    end
    count = redis.call('ZCARD', holders)
  end
  local waiter, left, next = nil, nil, nil
  local positions = redis.pcall('LRANGE', queue, 0, -1)
  for i = 1, #positions do
    local valid_until, _, _, since, _, _, _, claim = split(positions[i])
    if is_mine(claim) then
      break
    end
    if has_waited and since and tonumber(since) > waits_since then
      next = next or positions[i]
    elseif valid_until and tonumber(valid_until) >= now then
      local other = mode_of(claim)
      can = can and is_compatible(mode, other) and count < (tonumber(other) or math.huge)
      count = count + 1
      waiter, left, next = claim, valid_until - now, nil
    end
  end
  return can and count < most, waiter, left, next
end

if not is_first_request then
  for i = 1, #KEYS, 4 do
    use(i)
    local position = own_position()
    if position then
      waits_since = math.min(waits_since, (select(4, split(position))))
    end
  end
end

local found = {}
for i = 1, #KEYS, 4 do
  use(i)
  local held = read_lock()
  if type(held) == 'table' then
    return held
  end
  found[i] = held
  local can, holder, left, next = can_take(held)
  if not can then
    if held then
      local ends = redis.call('PTTL', lock)
      local first = is_compatible(mode, mode_of(held)) and redis.call('ZRANGE', holders, 0, 0, 'WITHSCORES')[2]
      if first then
        -- A permit is free when the first of them ends.
        ends = math.min(ends, first - now)
      end
      holder, left = oldest(held, holders, now), left and math.min(left, ends) or ends
    end
    if ARGV[5] ~= '0' then
      join_queue(waits_since, next)
    end
    if not is_first_request then
      for other = 1, #KEYS, 4 do
        if other ~= i then
          use(other)
          release(0, ARGV[9 + (other + 3) / 4])
        end
      end
    end
    return {0, left, holder, i > 1 and (i - 1) / 4 or nil}
  end
end

local fence, refused = fences(ARGV[3])
if refused then
  return refused
end
local free_permits = mode and tonumber(mode)
-- From here on, the server allows all writes, because the fence was one.
for i = 1, #KEYS, 4 do
  use(i)
  -- Without holders, a release in steps is about to delete the lock with its old value (moving_slot.rs).
  local is_new = not mode or not found[i] or redis.call('ZCARD', holders) == 0
  if is_new then
    redis.call('DEL', holders)
  end
  -- The set first: if the user lacks a permission for it, nothing is locked.
  if mode then
    redis.call('ZREM', holders, own_value(is_first_request) or me)
    redis.call('ZADD', holders, now + ttl, me)
  end
  if is_new then
    redis.call('SET', lock, me, 'PX', ttl)
  end
  if mode then
    end_with_last(lock, holders, now)
  end
  leave_queue()
  if free_permits then
    free_permits = math.min(free_permits, most - redis.call('ZCARD', holders))
  end
  if mode and is_new then
    notify_sharing(redis.call('ZCARD', holders), mode)
  end
end
return free_permits and {fence, math.max(free_permits, 0)} or fence
