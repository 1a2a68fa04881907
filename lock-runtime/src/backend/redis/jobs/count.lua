-- Counts jobs. Returns {due, delayed, running, unsupported, dead, scheduled, age, now}. `age` is
-- how many ms the oldest due job has been due, or -1 if no job is due. A running job is due again
-- when its job lease expires.
local due = 0
local later = {}
local oldest = -1
for _, key in ipairs({PENDING, SCHEDULED, RUNNING}) do
  local count = redis.call('ZCOUNT', key, '-inf', now)
  due = due + count
  later[key] = redis.call('ZCARD', key) - count
  if count > 0 then
    oldest = math.max(oldest, now - tonumber(redis.call('ZRANGE', key, 0, 0, 'WITHSCORES')[2]))
  end
end
return {
  due, later[PENDING], later[RUNNING], redis.call('ZCARD', UNSUPPORTED),
  redis.call('ZCARD', DEAD), later[SCHEDULED], oldest, now,
}
