-- Acquires an exclusive lock, and ignores its wait queue. Replies as acquire.lua does. The caller
-- may omit `stream`, because it can be on another cluster node; the reply then has no fencing
-- token.
--
-- On an error, all writes are undone. Errors are returned instead of raised, because Redis before
-- 7.0 drops the error code of a raised error.
local lock = KEYS[1]
local stream = KEYS[2]
local value = ARGV[1]
local ttl_ms = ARGV[2]
local fences = ARGV[3]

local set = redis.pcall('SET', lock, value, 'NX', 'PX', ttl_ms)
local held
if not set or set.err then
  held = redis.pcall('GET', lock)
  if type(held) == 'table' then
    return held
  end
  if held and token_of(held) ~= token_of(value) then
    local arrival = 0
    local turns = 0
    local positions = 0
    local index = 0
    return {'refused', arrival, turns, positions, index, redis.call('PTTL', lock), held}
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
if not fence then
  return {'granted'}
end
return {'granted', fence, 0}
