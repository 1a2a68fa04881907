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

local function delete()
  redis.call('DEL', name)
  redis.pcall('PUBLISH', channel, '')
  return 1
end

local lock, held = {name = name, stream = stream, queue = queue}, redis.pcall('GET', name)
if is_held_by(held, value) and stay_ms == '0' then
  -- Fast path: nobody waits. LINDEX also returns no string if this Redis user may not read the wait
  -- queue. There may be waiters then, but they retry on their own timers.
  local first = redis.pcall('LINDEX', queue, '0')
  if type(first) ~= 'string' then
    return delete()
  end
  local now = server_ms()
  if next_gap then
    local queues = wait_queues(value, now)
    queues.open_gap_if_due(lock, next_gap)
    return queues.release(lock, held, 0, channel)
  end
  -- Fast path: the first entry belongs to another claim, and needs no special case of `grant_next`.
  local position = parse_position(first, now)
  if position.is_valid and position.fences ~= '0'
    and not string.find(first, token_of(value), 1, true)
    and type(redis.pcall('LPOP', queue)) == 'string'
  then
    return grant(lock, position, now) and 1 or delete()
  end
end
return wait_queues(value, server_ms()).release(lock, held, tonumber(stay_ms), channel)
