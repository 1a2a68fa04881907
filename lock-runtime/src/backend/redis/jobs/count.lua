-- Counts jobs. Returns {due, delayed, running, unsupported, dead, age, now}. `age` is how many ms
-- the oldest due job has been due, or -1 if no job is due.
local due = redis.call('ZCOUNT', PENDING, '-inf', now)
local oldest = -1
if due > 0 then
  oldest = now - tonumber(redis.call('ZRANGE', PENDING, 0, 0, 'WITHSCORES')[2])
end
return {
  due, redis.call('ZCARD', PENDING) - due, redis.call('ZCARD', RUNNING),
  redis.call('ZCARD', UNSUPPORTED),
  redis.call('ZCARD', DEAD), oldest, now,
}
