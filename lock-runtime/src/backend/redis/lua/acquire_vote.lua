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
local set = redis.pcall('SET', KEYS[1], ARGV[1], 'NX', 'PX', ARGV[2])
if not set or set.err then
  local held = redis.pcall('GET', KEYS[1])
  if type(held) == 'table' then
    return held
  end
  if held and held ~= ARGV[1] then
    return {0, redis.call('PTTL', KEYS[1]), held}
  end
  if set then
    return set
  end
end
local refused, reply = nil, nil
local call = redis.pcall
local time, last, longest = call('TIME'), call('GET', KEYS[2]), call('GET', KEYS[3])
if time.err then
  refused = time
elseif type(last) == 'table' then
  refused = last
elseif type(longest) == 'table' then
  refused = longest
else
  local now = time[1] * 1000000 + time[2]
  local proposal = tonumber(ARGV[3])
  last = tonumber(last)
  local counter, count = last or now + 10000, nil
  if proposal > counter and (proposal <= now + 10000 or proposal <= counter + 1000) then
    reply, count = now, ARGV[3]
  else
    reply, count = {counter, now}, not last and string.format('%.0f', counter)
  end
  if count then
    local counted = call('SET', KEYS[2], count)
    refused = counted.err and counted
  end
  if not refused and (tonumber(longest) or 0) < tonumber(ARGV[2]) then
    local noted = call('SET', KEYS[3], ARGV[2])
    refused = noted.err and noted
  end
end
if refused then
  if set then
    redis.call('DEL', KEYS[1])
  end
  return refused
end
if not set then
  redis.call('SET', KEYS[1], ARGV[1], 'PX', ARGV[2])
end
return reply
