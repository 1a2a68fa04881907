-- Acquires a lock on one Redlock server. KEYS: lock, fencing token counter, longest ttl. ARGV:
-- value, ttl in ms, proposed fencing token.
--
-- Returns:
-- - the server's time in microseconds, if the proposed token becomes the new counter
-- - {counter, time} if the proposed token is rejected
-- - {0, pttl, value} if the lock has another holder
--
-- The proposed token is accepted if counter < token <= max(time + 10 ms, counter + 1000). The upper
-- bound keeps tokens close to the server's clock. So if the server has lost its counter, the script
-- can restart the counter at time + 10 ms.
--
-- On an error, the script deletes the lock if it has just set it.
local lock = KEYS[1]
local counter_key = KEYS[2]
local longest_key = KEYS[3]
local value = ARGV[1]
local ttl_ms = ARGV[2]
local proposed = ARGV[3]

local function is_error(reply)
  return type(reply) == 'table' and reply.err ~= nil
end

-- Updates the counter and the longest ttl. Returns the script's reply, which may be an error.
local function vote()
  local time = redis.pcall('TIME')
  local last = redis.pcall('GET', counter_key)
  local longest = redis.pcall('GET', longest_key)
  for _, read in ipairs({time, last, longest}) do
    if is_error(read) then
      return read
    end
  end
  local now = time[1] * 1000000 + time[2]
  local proposal = tonumber(proposed)
  local counter = tonumber(last) or now + 10000
  local reply = {counter, now}
  local written
  if proposal > counter and (proposal <= now + 10000 or proposal <= counter + 1000) then
    reply = now
    written = redis.pcall('SET', counter_key, proposed)
  elseif not tonumber(last) then
    written = redis.pcall('SET', counter_key, string.format('%.0f', counter))
  end
  if not is_error(written) and (tonumber(longest) or 0) < tonumber(ttl_ms) then
    written = redis.pcall('SET', longest_key, ttl_ms)
  end
  return is_error(written) and written or reply
end

local set = redis.pcall('SET', lock, value, 'NX', 'PX', ttl_ms)
if not set or set.err then
  local held = redis.pcall('GET', lock)
  if is_error(held) then
    return held
  end
  if held and held ~= value then
    return {0, redis.call('PTTL', lock), held}
  end
  if set then
    return set
  end
end
local reply = vote()
if is_error(reply) then
  if set then
    redis.call('DEL', lock)
  end
elseif not set then
  redis.call('SET', lock, value, 'PX', ttl_ms)
end
return reply
