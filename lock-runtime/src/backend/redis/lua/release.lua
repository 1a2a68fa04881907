-- Releases an exclusive lock, or ends the claim's queue position. The first waiter gets the lock. `next_gap` is missing unless clients
-- that poll get turns. `stay_ms`: for how long the lock stays taken. `channel`: that of those who watch outside the queue.
-- Returns 1 released, 0 gone, 2 another value.
local name, stream, queue, next_gap = KEYS[1], KEYS[2], KEYS[3], KEYS[4]
local value, stay_ms, channel = ARGV[1], ARGV[2], ARGV[3]

local held = redis.pcall('GET', name)
-- The user may lack the permission for the queue or the channel. Then waiters use their timers.
if is_held_by(held, value) and stay_ms == '0' and type(redis.pcall('LINDEX', queue, '0')) ~= 'string' then
  redis.call('DEL', name)
  redis.pcall('PUBLISH', channel, '')
  return 1
end
local lock, queues = {name = name, stream = stream, queue = queue}, wait_queues(value, server_ms())
if next_gap and stay_ms == '0' and is_held_by(held, value) then
  queues.open_gap_if_due(lock, next_gap)
end
return queues.release(lock, held, tonumber(stay_ms), channel)
