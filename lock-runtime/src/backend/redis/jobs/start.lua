-- Marks a job as started, and extends its job lease. ARGV: id, token, duration. Returns
-- 1, or 0 if the token no longer holds the job.
local id = ARGV[1]
local record = read(id)
if not is_leased(record, ARGV[2]) then
  return 0
end
local refusal = begin()
if refusal then
  return refusal
end
unpark(id, record)
record.started, record.digest = 1, nil
write(id, record)
redis.call('ZADD', RUNNING, now + tonumber(ARGV[3]), id)
return 1
