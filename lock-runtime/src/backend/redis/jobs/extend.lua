-- ARGV: duration, then the id and token of each job lease. Returns, per lease, 1 if it was extended
-- or 0 if it is invalid.
local lease = tonumber(ARGV[3])
local refusal = begin()
if refusal then
  return refusal
end
local replies = {}
for i = 4, #ARGV, 2 do
  local id = ARGV[i]
  if redis.call('HGET', LEASES, ARGV[i + 1]) == id then
    redis.call('ZADD', RUNNING, now + lease, id)
    replies[#replies + 1] = 1
  else
    replies[#replies + 1] = 0
  end
end
return replies
