-- Renews the locks in KEYS. ARGV: their values, then their ttls in ms, or one ttl for all. For each
-- lock, returns 1 (extended), 0 (missing) or 2 (held by another claim).
--
-- The script renews with PEXPIRE, because that command works when the server is out of memory, and
-- never creates a key. It reads each lock with pcall, so that one key of the wrong type does not
-- fail the other renewals.
local count = #KEYS
local replies = {}
for i = 1, count do
  local held = redis.pcall('GET', KEYS[i])
  if is_held_by(held, ARGV[i]) then
    -- A renewal that arrives after its release must not shorten `hold_at_least`.
    local ttl = ARGV[count + i] or ARGV[count + 1]
    local lasts_longer = redis.call('PTTL', KEYS[i]) > tonumber(ttl)
    replies[i] = lasts_longer and 1 or redis.call('PEXPIRE', KEYS[i], ttl)
  elseif held == false then
    replies[i] = 0
  else
    replies[i] = 2
  end
end
return table.concat(replies)
