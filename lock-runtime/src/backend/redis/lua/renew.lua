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
    replies[i] = redis.call('PEXPIRE', KEYS[i], ARGV[count + i] or ARGV[count + 1])
  elseif held == false then
    replies[i] = 0
  else
    replies[i] = 2
  end
end
return table.concat(replies)
