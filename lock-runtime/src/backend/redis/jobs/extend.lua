-- Extends job leases. ARGV: the lease duration, then each job's id and lease token.
-- Returns one number per job: 1 if its lease was extended, or 0 if the token no longer holds the
-- job.
local lease = tonumber(ARGV[1])
local refusal = begin()
if refusal then
  return refusal
end
local replies = {}
for i = 2, #ARGV, 2 do
  local id = ARGV[i]
  local token = ARGV[i + 1]
  local record = read(id)
  if is_leased(record, token) then
    redis.call('ZADD', record.parked and HEADS or RUNNING, now + lease, id)
    replies[#replies + 1] = 1
  else
    replies[#replies + 1] = 0
  end
end
return replies
