-- Sets one holder's expiry without touching the lock, which may be on another node during a slot
-- migration.
--
-- KEYS: holder set (see lib/holders.lua). ARGV: value, ttl in ms (0 removes the holder). Returns
-- {found, left}. `found` is 1 if the claim was a holder, else 0. `left` is the ms until the last
-- holder expires, or 0 if none remains.
local holders = KEYS[1]
local value = ARGV[1]
local ms = tonumber(ARGV[2])

local now = server_ms()
-- Compare only the owner token, the value's first word. The rest of the value changes per request,
-- so the set may have an older value of this claim.
local token = token_of(value)
local own = {}
local last = now
local live = redis.call('ZRANGEBYSCORE', holders, now + 1, '+inf', 'WITHSCORES')
for i = 1, #live, 2 do
  if token_of(live[i]) == token then
    own[#own + 1] = live[i]
    last = math.max(last, now + ms)
  else
    last = math.max(last, tonumber(live[i + 1]))
  end
end
if last == now then
  -- `last == now` means that no holder remains, so delete the set and return at once. Run no
  -- command on `holders` after DEL: during a slot migration, the node rejects commands on a missing
  -- key.
  redis.call('DEL', holders)
  return {math.min(#own, 1), 0}
end
-- A server that is out of memory accepts ZADD only after another write in the same script, so run
-- PEXPIRE first.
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
