-- Makes a job due now, if it is only waiting for its lock. ARGV[1] is the job's id. Returns 1 if
-- the job was changed, else 0.
local id = ARGV[1]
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
