-- KEYS: the resource. ARGV: the holder's fencing token, the new value. Returns 1 if written, 0 if
-- rejected. Fencing tokens have up to 16 digits, which Lua's doubles represent exactly.
local seen = tonumber(redis.call('HGET', KEYS[1], 'fence')) or 0
if tonumber(ARGV[1]) < seen then
  redis.call('HINCRBY', KEYS[1], 'refused', 1)
  return 0
end
redis.call('HSET', KEYS[1], 'fence', ARGV[1], 'value', ARGV[2])
return 1
