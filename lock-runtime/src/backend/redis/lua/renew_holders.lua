-- Renews locks that have several holders. KEYS, per claim: lock, holder set. ARGV: the claims'
-- values, then their ttls in ms. Returns one digit per claim, as renew.lua does.
local MISSING = 0
local EXTENDED = 1
local TAKEN = 2

local count = #ARGV / 2
local now = server_ms()
local replies = {}
for i = 1, count do
  local lock = KEYS[2 * i - 1]
  local holders = KEYS[2 * i]
  local value = ARGV[i]
  local ttl = ARGV[count + i]
  local held = redis.pcall('GET', lock)
  local is_together = type(held) == 'string' and mode_of(held)
  local valid_until = is_together and redis.pcall('ZSCORE', holders, value)
  -- An expired holder must not come back, because it would overtake an exclusive waiter.
  if type(valid_until) == 'string' and tonumber(valid_until) > now then
    -- This PEXPIRE only serves to be the script's first write; `end_with_last` sets the real
    -- expiry. A server that is out of memory rejects ZADD, unless the script has already written
    -- something.
    redis.call('PEXPIRE', holders, ttl)
    -- As in renew.lua, never shorten a hold.
    redis.call('ZADD', holders, math.max(now + ttl, tonumber(valid_until)), value)
    end_with_last(lock, holders, now)
    replies[i] = EXTENDED
  elseif held == false or is_together then
    replies[i] = MISSING
  else
    replies[i] = TAKEN
  end
end
return table.concat(replies)
