-- Removes a worker from the idle ones. It may just have been woken for a job.
local worker_id = ARGV[1]

local refusal = refused('ZREM', IDLE, worker_id)
if refusal then
  return refusal
end
if redis.call('ZCOUNT', HEADS, '-inf', now) > 0 then
  announce_due()
end
return 1
