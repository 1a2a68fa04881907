-- Marks a job as started, and extends its job lease. ARGV: id, token, duration. Returns
-- 1, or 0 if the token no longer holds the job.
local id = ARGV[1]
local token = ARGV[2]
local lease = tonumber(ARGV[3])

local record = read(id)
if not is_leased(record, token) then
  return 0
end
local refusal = begin()
if refusal then
  return refusal
end
unpark(id, record)
record.started = 1
record.digest = nil
write(id, record)
redis.call('ZADD', RUNNING, now + lease, id)
return 1
