-- Locks with several holders.
-- The value of a claim ends with its mode if others may hold the lock, too: `shared`, or the number of permits. The lock has the
-- value of the holder that came first; a sorted set beside it has the values of all, each with the time until which it holds the
-- lock (ms since 1970). The set means nothing unless the value in the lock has a mode: somebody else may have deleted the lock.

local function server_ms()
  local time = redis.call('TIME')
  return time[1] * 1000 + math.floor(time[2] / 1000)
end

-- Returns nil if nobody else may hold the lock.
local function mode_of(value)
  return string.match(value, '^[^\t]*\t[^\t]*\t%d+\t(%w+)$')
end

-- Lets the lock end with its last holder. Returns that time, or nil if there is no holder.
local function end_with_last(lock, holders, now)
  local last = redis.call('ZREVRANGE', holders, '0', '0', 'WITHSCORES')[2]
  if last then
    local left = last - now
    redis.call('PEXPIRE', lock, left)
    redis.call('PEXPIRE', holders, left)
  end
  return last
end

-- Returns the value of the oldest holder. `held`: the value in the lock.
local function oldest_holder(held, holders, now)
  if not holders or not mode_of(held) or (tonumber(redis.pcall('ZSCORE', holders, held)) or 0) > now then
    return held
  end
  local values = redis.pcall('ZRANGEBYSCORE', holders, now, '+inf')
  local first, first_since = held, math.huge
  for i = 1, #values do
    -- From the end, because a search of the whole value takes five times as long.
    local since = tonumber(string.match(string.sub(values[i], -32), '\t(%d+)\t%w+$'))
    if since and since < first_since then
      first, first_since = values[i], since
    end
  end
  return first
end

