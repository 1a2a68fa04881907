-- Acquires an exclusive lock without waiting. Returns the fencing token, or {0, pttl, value} if the
-- lock has another holder. The token comes from `stream`. The caller may omit that key, because it
-- can be on another cluster node; the script then returns -1 as the token.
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
  if held and not is_held_by(held, value) then
    return {0, redis.call('PTTL', lock), held}
  end
  if set then
    return set
  end
end
local fence, refused = -1, nil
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
  -- The claim already holds the lock, so this is a resent request. Restart the ttl, and write the
  -- value again. With `min_replicas`, the client sends WAIT after this script. WAIT confirms only
  -- this connection's writes, and the first request may have written the value on another
  -- connection.
  redis.call('SET', lock, held or value, 'PX', ttl_ms)
end
return fence
