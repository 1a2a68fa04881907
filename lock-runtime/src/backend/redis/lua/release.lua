-- Releases an exclusive lock and grants it to the first waiter. A claim that is only waiting leaves
-- the wait queue instead.
--
-- - `next_gap`: if given, the lock is occasionally left free for polling clients.
-- - `stay_ms`: how long the lock stays held (`hold_at_least`).
-- - `channel`: notifies subscribers outside the wait queue.
--
-- Returns 1 (released), 0 (missing) or 2 (held by another claim).
local name, stream, queue, next_gap = KEYS[1], KEYS[2], KEYS[3], KEYS[4]
local value, stay_ms, channel = ARGV[1], ARGV[2], ARGV[3]

local held = redis.pcall('GET', name)
-- Fast path: the wait queue is empty, or this Redis user may not read it. Waiters that are missed
-- this way retry on their own timers.
if is_held_by(held, value) and stay_ms == '0'
  and type(redis.pcall('LINDEX', queue, '0')) ~= 'string'
then
  redis.call('DEL', name)
  redis.pcall('PUBLISH', channel, '')
  return 1
end
local lock, queues = {name = name, stream = stream, queue = queue}, wait_queues(value, server_ms())
if next_gap and stay_ms == '0' and is_held_by(held, value) then
  queues.open_gap_if_due(lock, next_gap)
end
return queues.release(lock, held, tonumber(stay_ms), channel)
