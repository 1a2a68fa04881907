-- Raises the fencing token counter. KEYS: counter, optionally the lock. ARGV: new minimum, the
-- lock's expected value. Returns 0 if the counter was raised, its value if it was already high
-- enough, or -1 if the lock does not have the expected value.
if KEYS[2] and redis.pcall('GET', KEYS[2]) ~= ARGV[2] then
  return -1
end
local last = tonumber(redis.call('GET', KEYS[1])) or 0
if last >= tonumber(ARGV[1]) then
  return last
end
local raised = redis.pcall('SET', KEYS[1], ARGV[1])
if raised.err then
  return raised
end
return 0
