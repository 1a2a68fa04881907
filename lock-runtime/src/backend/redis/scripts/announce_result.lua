-- Runs after waiters.lua, when a result was stored. All waiting processes read it now, and not one after the other under the lock.
local waiting = redis.pcall('LRANGE', queue, 0, MAX_SKIPPED - 1)
for i = 1, #waiting do
  local valid_until, _, _, _, channel, ending = split(waiting[i])
  if valid_until and tonumber(valid_until) >= now then
    redis.pcall('PUBLISH', channel, '0 ' .. ending)
  end
end

