-- Like release.lua, but without the wait queue. If `channel` is empty, nobody is notified.
local lock = KEYS[1]
local value = ARGV[1]
local stay_ms = ARGV[2]
local channel = ARGV[3]
local MISSING = 0
local RELEASED = 1
local TAKEN = 2

local held = redis.pcall('GET', lock)
if not held then
  return MISSING
elseif type(held) == 'table' then
  return held
elseif not is_held_by(held, value) then
  return TAKEN
end
if stay_ms == '0' then
  redis.call('DEL', lock)
else
  redis.call('PEXPIRE', lock, stay_ms)
end
if channel ~= '' then
  redis.pcall('PUBLISH', channel, '')
end
return RELEASED
