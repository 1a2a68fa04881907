-- Sets one holder's expiry without touching the lock, which may be on another node
-- (migrating_holders.rs).
--
-- KEYS: holder set (see lib/holders.lua). ARGV: value, ttl in ms (0 removes the holder). Returns {1
-- if the claim was a holder or else 0, ms until the last holder expires or 0}.
local holders, value, ms = KEYS[1], ARGV[1], tonumber(ARGV[2])
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
-- Match by owner token, because a cancelled claim may be stored with the value from an earlier
-- request.
local token, own, last = string.match(value, '^%S*'), {}, now
local live = redis.call('ZRANGEBYSCORE', holders, now + 1, '+inf', 'WITHSCORES')
for i = 1, #live, 2 do
  if string.match(live[i], '^%S*') == token then
    own[#own + 1] = live[i]
    last = math.max(last, now + ms)
  else
    last = math.max(last, tonumber(live[i + 1]))
  end
end
if last == now then
  -- Return right after DEL: during a slot migration, the node rejects commands on a missing key.
  redis.call('DEL', holders)
  return {math.min(#own, 1), 0}
end
-- Run PEXPIRE first, so that a server that is out of memory accepts ZADD.
redis.call('PEXPIRE', holders, last - now)
for _, holder in ipairs(own) do
  if ms > 0 then
    redis.call('ZADD', holders, now + ms, holder)
  else
    redis.call('ZREM', holders, holder)
  end
end
redis.call('ZREMRANGEBYSCORE', holders, '-inf', now)
return {math.min(#own, 1), last - now}
