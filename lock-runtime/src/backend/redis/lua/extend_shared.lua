-- Extends a lock with several holders without touching its holder set, which may be on another node
-- during a slot migration. KEYS: lock. ARGV: minimum remaining ttl in ms. Returns TAKEN if the key
-- holds something else, such as an exclusive lock.
local lock = KEYS[1]
local ms = ARGV[1]
local MISSING = '0'
local EXTENDED = '1'
local TAKEN = '2'

local held = redis.pcall('GET', lock)
if not held then
  return MISSING
elseif type(held) ~= 'string' or not mode_of(held) then
  return TAKEN
end
if redis.call('PTTL', lock) < tonumber(ms) then
  redis.call('PEXPIRE', lock, ms)
end
return EXTENDED
