-- Reads a lock. `queue`, `holders` and `max_bytes` are optional. The value is truncated to
-- `max_bytes`, because a long one would block the server.
--
-- Returns nil if the lock is free. Otherwise returns {oldest holder's value, pttl, number of
-- holders}, followed by two elements per waiting process: its number of waiting calls, and its
-- claim's value.
local lock = KEYS[1]
local queue = KEYS[2]
local holders = KEYS[3]
local max_bytes = ARGV[1]

local held
if max_bytes then
  held = redis.pcall('GETRANGE', lock, 0, max_bytes - 1)
else
  held = redis.pcall('GET', lock)
end
if type(held) == 'table' then
  return held
end
if not held or held == '' or has_flag(held, RESERVED_FLAG) then
  return false
end
local positions = queue and redis.pcall('ZRANGE', queue, 0, 999) or {}
local now = 0
local count = 1
if #positions > 0 or mode_of(held) then
  -- Without permission for TIME, all wait queue entries and holders count as valid.
  local time = redis.pcall('TIME')
  if not time.err then
    now = time[1] * 1000 + time[2] / 1000
  end
end
if holders and mode_of(held) then
  local all = tonumber(redis.pcall('ZCARD', holders)) or 0
  count = math.max(all - #redis.pcall('ZRANGEBYSCORE', holders, '-inf', now), 1)
end
local reply = {oldest_holder(held, holders, now), redis.call('PTTL', lock), count}
for i = 1, #positions do
  local claim, valid_until, calls = string.match(positions[i], '^([^\n]*)\n(%d+) %d+ %d+ (%d+) ')
  -- Skip expired entries, and gaps for other lock libraries, whose `calls` is 0.
  if valid_until and tonumber(valid_until) >= now and calls ~= '0' then
    reply[#reply + 1] = calls
    reply[#reply + 1] = claim
  end
end
return reply
