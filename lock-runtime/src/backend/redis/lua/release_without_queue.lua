-- Like lib/release.lua, but without the wait queue. If `channel` is empty, nobody is notified.
local lock = KEYS[1]
local value, stay_ms, channel = ARGV[1], ARGV[2], ARGV[3]

local held = redis.pcall('GET', lock)
if not is_held_by(held, value) then
  return type(held) == 'table' and held or held and 2 or 0
end
if stay_ms == '0' then
  redis.call('DEL', lock)
else
  redis.call('PEXPIRE', lock, stay_ms)
end
if channel ~= '' then
  redis.pcall('PUBLISH', channel, '')
end
return 1
