-- Caches a call's result for `result_ms`, then releases like release.lua. `is_contended` is 1 if
-- the wait queue must be checked even though no waiter has marked the lock's value. Returns 1 if
-- this or an earlier request cached the result, or 0 if the lock was lost first.
local name, stream, queue, result = KEYS[1], KEYS[2], KEYS[3], KEYS[4]
local value, stay_ms, channel, record, result_ms, is_contended =
  ARGV[1], ARGV[2], ARGV[3], ARGV[4], ARGV[5], ARGV[6]

local held = redis.pcall('GET', name)
if not is_held_by(held, value) then
  return redis.pcall('GET', result) == record and 1 or 0
end
local stored = redis.pcall('SET', result, record, 'PX', result_ms)
if stored.err then
  return stored
end
if held == value and stay_ms == '0' and is_contended == '0' then
  return redis.call('DEL', name)
end
local lock, queues = {name = name, stream = stream, queue = queue}, wait_queues(value, server_ms())
-- Wake all waiting processes so that they read the result now. Otherwise each would have to acquire
-- the lock in turn to read it.
queues.notify_all(lock)
return queues.release(lock, held, tonumber(stay_ms), channel)
