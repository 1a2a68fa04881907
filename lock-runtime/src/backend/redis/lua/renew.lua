-- Renews the locks in KEYS. ARGV: their values, then their ttls in ms, or one ttl for all. For each
-- lock, returns one digit. With TAKEN, another claim holds it.
--
-- The script renews with PEXPIRE, because that command works when the server is out of memory, and
-- never creates a key. It reads each lock with pcall, so that one key of the wrong type does not
-- fail the other renewals.
local MISSING = 0
local EXTENDED = 1
local TAKEN = 2

local count = #KEYS
local replies = {}
for i = 1, count do
  local lock = KEYS[i]
  local value = ARGV[i]
  local held = redis.pcall('GET', lock)
  if is_held_by(held, value) then
    local ttl = ARGV[count + i] or ARGV[count + 1]
    -- A renewal that arrives after its release must not shorten `hold_at_least`.
    if redis.call('PTTL', lock) > tonumber(ttl) or redis.call('PEXPIRE', lock, ttl) == 1 then
      replies[i] = EXTENDED
    else
      replies[i] = MISSING
    end
  elseif held then
    replies[i] = TAKEN
  else
    replies[i] = MISSING
  end
end
return table.concat(replies)
