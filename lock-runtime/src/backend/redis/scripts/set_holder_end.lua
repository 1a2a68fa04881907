-- Sets the end of one holder without touching its lock, which may be on another node (moving_slot.rs).
-- KEYS: set of holders (see modes.lua). ARGV: value, ms from now on; 0 removes the holder.
-- Returns {1 if the claim was a holder or else 0, ms until the last holder ends or 0}.
local holders, value, ms = KEYS[1], ARGV[1], tonumber(ARGV[2])
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
-- A write that needs no memory: after it, a server without memory allows ZADD.
redis.call('ZREMRANGEBYSCORE', holders, '-inf', now)
-- By its token, because a claim that gives up may be there with the value of an earlier request.
local token, found = string.match(value, '^%S*'), 0
for _, holder in ipairs(redis.call('ZRANGE', holders, 0, -1)) do
  if string.match(holder, '^%S*') == token then
    found = 1
    if ms > 0 then
      redis.call('ZADD', holders, now + ms, holder)
    else
      redis.call('ZREM', holders, holder)
    end
  end
end
local last = redis.call('ZREVRANGE', holders, 0, 0, 'WITHSCORES')[2]
if not last then
  return {found, 0}
end
redis.call('PEXPIRE', holders, last - now)
return {found, last - now}
