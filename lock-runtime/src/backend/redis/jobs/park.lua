-- Records that a leased job waits for its lock, and extends its job lease. ARGV: id, token,
-- duration. Returns 1, or 0 if the token no longer holds the job or the job has started.
local id = ARGV[1]
local token = ARGV[2]
local lease = tonumber(ARGV[3])

local record = read(id)
if not is_leased(record, token) or record.started then
  return 0
end
local refusal = begin()
if refusal then
  return refusal
end
if not record.parked then
  record.parked = {token = record.token, worker = record.worker, lease = record.lease}
  end_lease(id, record, 'parked')
  keep_only_error_of_run(record)
  wait(id, record, false)
end
redis.call('ZADD', HEADS, now + lease, id)
return 1
