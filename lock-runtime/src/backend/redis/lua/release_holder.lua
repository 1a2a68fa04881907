-- Releases one or more claims. Works like release.lua, but a claim may be one of several holders of
-- its lock.
--
-- KEYS, per claim: lock, fencing token stream, wait queue, holder set. ARGV, per claim: value,
-- `stay_ms`, `channel`. With several claims, returns an array with a reply or error per claim.
local keys, args = KEYS, ARGV

local queues = {}
for i = 3, #keys, 4 do
  queues[#queues + 1] = keys[i]
end
local has_no_waiters = redis.pcall('EXISTS', unpack(queues)) == 0
-- Keys to delete with a single DEL at the end.
local unused = {}

local function release(index)
  local name, stream, queue, holders = unpack(keys, 4 * index - 3, 4 * index)
  local value, stay_ms, channel = unpack(args, 3 * index - 2, 3 * index)
  local held = redis.pcall('GET', name)
  if type(held) == 'string' and stay_ms == '0'
    and (has_no_waiters or not redis.pcall('LINDEX', queue, '0'))
  then
    local last = redis.pcall('ZREVRANGE', holders, '0', '1')
    -- Two fast paths. `last` lists the two holders whose leases end last.
    --
    -- - If the claim is the only holder, delete the lock.
    -- - If `last[1]` is another holder, the lock's ttl stays the same, so only remove the claim
    --   from the holder set.
    if held == value and last[1] == value and not last[2] then
      unused[#unused + 1], unused[#unused + 2] = name, holders
      redis.pcall('PUBLISH', channel, '')
      return 1
    end
    if last[1] and last[1] ~= value and mode_of(held)
      and (tonumber(redis.call('ZSCORE', holders, value)) or 0) > server_ms()
    then
      redis.call('ZREM', holders, value)
      redis.pcall('PUBLISH', channel, '')
      return 1
    end
  end
  local lock = {name = name, stream = stream, queue = queue, holders = holders}
  return wait_queues(value, server_ms()).release_holder(lock, held, tonumber(stay_ms), channel)
end

local replies = {}
if #queues == 1 then
  replies = release(1)
else
  for index = 1, #queues do
    -- Catch errors, so that one lock does not fail the others. If `release` raised an error,
    -- `reply` holds it. Redis 7.0 and later may raise a table, which is already a valid error
    -- reply. An error string must be wrapped in `{err = ...}`.
    local has_ended, reply = pcall(release, index)
    replies[index] = (has_ended or type(reply) == 'table') and reply or {err = tostring(reply)}
  end
end
if unused[1] then
  redis.call('DEL', unpack(unused))
end
return replies
