-- KEYS: locks. ARGV: their values, then their ttls in ms, or one ttl for all.
-- Returns a digit for each: 1 extended, 0 gone, 2 another value.
-- PEXPIRE works if the server has no memory, and never creates a key.
-- pcall: a key of another type must not stop the rest.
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
