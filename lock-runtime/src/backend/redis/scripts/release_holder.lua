-- As release.lua, for a claim that may be one of several holders.
local name, stream, queue, holders = KEYS[1], KEYS[2], KEYS[3], KEYS[4]
local value, stay_ms, channel = ARGV[1], ARGV[2], ARGV[3]

local held = redis.pcall('GET', name)
-- Mostly nobody waits.
if type(held) == 'string' and stay_ms == '0' and not redis.pcall('LINDEX', queue, '0') then
  local last = redis.pcall('ZREVRANGE', holders, '0', '1')
  -- It is the only holder, or another one lets the lock last.
  if held == value and last[1] == value and not last[2] then
    redis.call('DEL', name, holders)
    redis.pcall('PUBLISH', channel, '')
    return 1
  end
  if last[1] and last[1] ~= value and mode_of(held) and (tonumber(redis.call('ZSCORE', holders, value)) or 0) > server_ms() then
    redis.call('ZREM', holders, value)
    redis.pcall('PUBLISH', channel, '')
    return 1
  end
end
local lock = {name = name, stream = stream, queue = queue, holders = holders}
return wait_queues(value, server_ms()).release_holder(lock, held, tonumber(stay_ms), channel)
