-- Extends a lock with several holders without touching its holder set, which may be on another node
-- during a slot migration. KEYS: lock. ARGV: minimum remaining ttl in ms. Returns '1' (extended),
-- '0' (missing) or '2' (the key holds something else, such as an exclusive lock).
local lock, ms = KEYS[1], ARGV[1]
local held = redis.pcall('GET', lock)
if type(held) ~= 'string' or not mode_of(held) then
  return held and '2' or '0'
end
if redis.call('PTTL', lock) < tonumber(ms) then
  redis.call('PEXPIRE', lock, ms)
end
return '1'
