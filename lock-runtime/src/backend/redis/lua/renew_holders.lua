-- Renews locks that have several holders. KEYS, per claim: lock, holder set. ARGV: the claims'
-- values, then their ttls in ms. Returns one digit per claim: 1 (extended), 0 (missing) or 2 (held
-- by another claim).
local now = server_ms()
local replies = {}
for i = 1, #ARGV / 2 do
  local lock, holders, value, ttl = KEYS[2 * i - 1], KEYS[2 * i], ARGV[i], ARGV[#ARGV / 2 + i]
  local held = redis.pcall('GET', lock)
  local is_together = type(held) == 'string' and mode_of(held)
  local valid_until = is_together and redis.pcall('ZSCORE', holders, value)
  if type(valid_until) == 'string' and tonumber(valid_until) > now then
    -- This PEXPIRE only serves to be the script's first write; `end_with_last` sets the real
    -- expiry. A server that is out of memory rejects ZADD, unless the script has already written
    -- something.
    redis.call('PEXPIRE', holders, ttl)
    -- As in renew.lua, never shorten a hold.
    redis.call('ZADD', holders, math.max(now + ttl, tonumber(valid_until)), value)
    end_with_last(lock, holders, now)
    replies[i] = 1
  elseif held == false or is_together then
    replies[i] = 0
  else
    replies[i] = 2
  end
end
return table.concat(replies)
