-- Sets the end of one holder without touching its lock, which may be on another node (moving_slot.rs).
-- KEYS: set of holders (see lib/holders.lua). ARGV: value, ms from now on; 0 removes the holder.
-- Returns {1 if the claim was a holder or else 0, ms until the last holder ends or 0}.
local holders, value, ms = KEYS[1], ARGV[1], tonumber(ARGV[2])
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
-- By its token, because a claim that gives up may be there with the value of an earlier request.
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
  -- The last command: a node refuses all commands for a key that is missing from a slot that moves.
  redis.call('DEL', holders)
  return {math.min(#own, 1), 0}
end
-- A write that needs no memory: after it, a server without memory allows ZADD.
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
