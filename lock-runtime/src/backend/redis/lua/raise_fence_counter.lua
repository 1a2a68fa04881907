-- Raises the fencing token counter. KEYS: counter, optionally the lock. ARGV: new minimum, the
-- lock's expected value. Returns 0 if the counter was raised, its value if it was already high
-- enough, or -1 if the lock does not have the expected value.
local counter = KEYS[1]
local lock = KEYS[2]
local minimum = ARGV[1]
local value = ARGV[2]
local RAISED = 0
local NOT_HELD = -1

if lock and redis.pcall('GET', lock) ~= value then
  return NOT_HELD
end
local last = tonumber(redis.call('GET', counter)) or 0
if last >= tonumber(minimum) then
  return last
end
local raised = redis.pcall('SET', counter, minimum)
if raised.err then
  return raised
end
return RAISED
