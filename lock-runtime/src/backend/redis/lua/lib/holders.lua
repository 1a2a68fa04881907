-- Locks with several holders. This file requires `values.lua`.
--
-- The lock key stores the first holder's value. A separate sorted set stores every holder's value,
-- scored by its expiry time (ms since 1970). Ignore the set unless the lock's value has a mode: the
-- set may be left over from a deleted lock.

local function server_ms()
  local time = redis.call('TIME')
  return time[1] * 1000 + math.floor(time[2] / 1000)
end

-- Makes the lock expire when its last holder does. Returns the expiry time, or nil without holders.
local function end_with_last(lock, holders, now)
  local last = redis.call('ZREVRANGE', holders, '0', '0', 'WITHSCORES')[2]
  if last then
    local left = last - now
    redis.call('PEXPIRE', lock, left)
    redis.call('PEXPIRE', holders, left)
  end
  return last
end

local function has_expired_holder(holders, now)
  return redis.call('ZRANGEBYSCORE', holders, '-inf', now)[1] ~= nil
end

-- Returns the value of the oldest live holder. `held` is the lock's value. With `limit`, it reads
-- only that many holders, and the expired ones must have been removed.
local function oldest_holder(held, holders, now, limit)
  if not holders or not mode_of(held)
    or (tonumber(redis.pcall('ZSCORE', holders, held)) or 0) > now
  then
    return held
  end
  local values
  if limit then
    values = redis.call('ZRANGE', holders, '0', limit - 1)
  else
    values = redis.pcall('ZRANGEBYSCORE', holders, now, '+inf')
  end
  local first = held
  local first_since = math.huge
  for i = 1, #values do
    -- Skip the first field with a plain search, which is much faster than a pattern.
    local first_tab = string.find(values[i], '\t', 1, true) or 0
    local since = tonumber(string.match(values[i], '\t(%d+)', first_tab + 1))
    if since and since < first_since then
      first = values[i]
      first_since = since
    end
  end
  return first
end

