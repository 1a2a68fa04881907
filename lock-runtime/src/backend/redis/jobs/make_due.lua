-- Makes a job leasable now if it is waiting for its lock. ARGV: id. Returns 1 if it did, else 0.
local id = ARGV[3]
local at = redis.call('ZSCORE', HEADS, id)
if not at or tonumber(at) <= now or read(id).for_lock ~= 1 then
  return 0
end
local refusal = begin()
if refusal then
  return refusal
end
redis.call('ZADD', HEADS, now, id)
notify()
return 1
