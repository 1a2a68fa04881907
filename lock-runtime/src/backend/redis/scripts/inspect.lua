-- Runs after modes.lua. KEYS: lock; optional: queue (see waiters.lua), set of holders. ARGV, optional: the length after which the value is cut off, because a long
-- one would block the server.
-- Returns {value of the oldest holder, pttl, number of holders}, and then the number of calls and the value of each waiting process.
-- Or nothing if the lock is free.
local held
if ARGV[1] then
  held = redis.pcall('GETRANGE', KEYS[1], 0, ARGV[1] - 1)
else
  held = redis.pcall('GET', KEYS[1])
end
if type(held) == 'table' then
  return held
end
if not held or held == '' then
  return false
end
local positions = KEYS[2] and redis.pcall('LRANGE', KEYS[2], 0, 999) or {}
local now = 0
if #positions > 0 or mode_of(held) then
  -- Without the permission for it, all positions and all holders count as valid.
  local time = redis.pcall('TIME')
  now = time.err and 0 or time[1] * 1000 + time[2] / 1000
end
local value, count = oldest(held, KEYS[3], now)
local reply = {value, redis.call('PTTL', KEYS[1]), count}
if #positions > 0 then
  for i = 1, #positions do
    local valid_until, calls, claim = string.match(positions[i], '^(%d+) %d+ %d+ %d+ (%d+) .-:granted:%S+ %d+ (.*)$')
    if valid_until and tonumber(valid_until) >= now then
      reply[#reply + 1] = calls
      reply[#reply + 1] = claim
    end
  end
end
return reply
