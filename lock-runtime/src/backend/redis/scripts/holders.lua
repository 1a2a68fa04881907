-- Locks with several holders, and claims for several locks. Runs after fences.lua, modes.lua and waiters.lua.
-- KEYS: for each lock: lock, stream of fences, queue, set of holders (see modes.lua).
local mode = mode_of(ARGV[1])
local holders = KEYS[4]

-- The functions work on the lock whose KEYS begin with this index.
local function use(index)
  lock, queue, holders = KEYS[index], KEYS[index + 2], KEYS[index + 3]
end

-- The value with which this claim is among the holders. It may be that of an earlier request, unless there was none.
local function own_value(is_first_request)
  if redis.pcall('ZSCORE', holders, ARGV[1]) then
    return ARGV[1]
  end
  if is_first_request then
    return nil
  end
  local values = redis.pcall('ZRANGE', holders, 0, -1)
  for i = 1, #values do
    if is_mine(values[i]) then
      return values[i]
    end
  end
end

-- Ends the claim's hold and its position in the queue, and passes the lock on. `stay`: the ms for which it stays taken.
-- Returns the same as release.lua.
local function release(stay, channel)
  local was_waiting = leave_queue()
  local held = redis.pcall('GET', lock)
  if type(held) == 'table' then
    return held
  end
  local own, own_end
  if held and mode_of(held) then
    redis.call('ZREMRANGEBYSCORE', holders, '-inf', now)
    own = own_value()
    if own then
      own_end = tonumber(redis.call('ZSCORE', holders, own))
      redis.call('ZREM', holders, own)
      if stay > 0 then
        redis.call('ZADD', holders, now + stay, own)
      end
    end
    local last_end = end_with_last(lock, holders, now)
    if last_end then
      -- Not by PTTL: up to Redis 7.0, time goes on inside a script.
      if own and tonumber(last_end) < own_end then
        -- The lock ends earlier than the first waiter knows.
        notify_first()
      end
      if own or was_waiting then
        notify_sharing(redis.call('ZCARD', holders), mode_of(held))
      end
      if own and channel ~= '' then
        redis.pcall('PUBLISH', channel, '')
      end
      return own and 1 or 0
    end
  elseif held and not is_reserved(held) then
    if not is_mine(held) then
      return 2
    end
    own = held
  end
  -- A shared lock comes here only if it has no holder left.
  if (own or was_waiting or held and mode_of(held)) and not grant() then
    redis.call('DEL', lock)
    if channel ~= '' then
      redis.pcall('PUBLISH', channel, '')
    end
  end
  return own and 1 or 0
end

