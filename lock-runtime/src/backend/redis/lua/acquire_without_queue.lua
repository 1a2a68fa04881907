-- Acquires an exclusive lock, and ignores its wait queue. Replies as acquire.lua does. The caller
-- may omit `stream`, because it can be on another cluster node; the reply then has no fencing
-- token.
--
-- On an error, all writes are undone. Errors are returned instead of raised, because Redis before
-- 7.0 drops the error code of a raised error.
local lock, stream = KEYS[1], KEYS[2]
local value, ttl_ms, fences = ARGV[1], ARGV[2], ARGV[3]

local set, held = redis.pcall('SET', lock, value, 'NX', 'PX', ttl_ms), nil
if not set or set.err then
  held = redis.pcall('GET', lock)
  if type(held) == 'table' then
    return held
  end
  if held and token_of(held) ~= token_of(value) then
    return {'refused', 0, 0, 0, 0, redis.call('PTTL', lock), held}
  end
  if set then
    return set
  end
end
local fence, refused
if stream then
  fence, refused = draw_fences(stream, fences)
end
if refused then
  if set then
    redis.call('DEL', lock)
  end
  return refused
end
if not set then
  -- The claim already holds the lock. Write the value again, because WAIT (`min_replicas`) confirms
  -- only this connection's writes. Keep the waiters flag if the value is unchanged.
  redis.call('SET', lock, is_held_by(held, value) and held or value, 'PX', ttl_ms)
end
return {'granted', fence, fence and 0}
