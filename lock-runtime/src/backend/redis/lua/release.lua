-- Releases an exclusive lock and grants it to the first waiter. A claim that is only waiting leaves
-- the wait queue instead.
--
-- - `next_gap`: an optional key. If it is given, the release occasionally leaves the lock free for
--   a moment, so that other lock libraries, which only poll, can get it. The key stores when that
--   is next due.
-- - `stay_ms`: how long the lock stays held after this release (`hold_at_least`).
-- - `channel`: where the release is published, for subscribers outside the wait queue.
--
-- Returns 1 (released), 0 (missing) or 2 (held by another claim).
local name, stream, queue, next_gap = KEYS[1], KEYS[2], KEYS[3], KEYS[4]
local value, stay_ms, channel = ARGV[1], ARGV[2], ARGV[3]

local held = redis.pcall('GET', name)
-- Fast path: delete the lock without granting it to a waiter. LINDEX returns no string if the wait
-- queue is empty, or if this Redis user may not read it. In the second case there may be waiters,
-- but they retry on their own timers.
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
