-- Removes the worker ARGV[1] from the idle ones. It may just have been woken for a job.
local refusal = refused('ZREM', IDLE, ARGV[1])
if refusal then
  return refusal
end
if redis.call('ZCOUNT', HEADS, '-inf', now) > 0 then
  announce_due()
end
return 1
