-- Stores the result of a call; then release.lua goes on. KEYS: its three, and the result. ARGV: its three, the record, and the ms
-- for which that is stored. Returns 0 if the claim does not hold the lock, and no earlier request has stored the record.
local result, record, result_ms = KEYS[4], ARGV[4], ARGV[5]
if redis.pcall('GET', KEYS[1]) ~= ARGV[1] then
  return redis.pcall('GET', result) == record and 1 or 0
end
local stored = redis.pcall('SET', result, record, 'PX', result_ms)
if stored.err then
  return stored
end

