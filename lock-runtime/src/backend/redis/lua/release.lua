-- Releases one claim's lock.
--
-- KEYS: the lock, its wait queue, its holder set, and the fencing token stream. Then the cached
-- result for the kind 'result', and otherwise perhaps the time of the next gap.
--
-- ARGV: the claim's value, and how many ms the lock stays held. Then perhaps a
-- kind, with its own arguments:
-- - 'force'
-- - 'successor', its value, the microseconds that it has waited, the arguments of `waiter_at`
-- - 'result', the record, its ttl in ms

-- The replies for the kind 'result'.
local OTHER_RESULT = 0
local CACHED = 1

-- Ends all holders, if the lock still has the claim's value.
local function force_release(lock, claim, stay_ms, next_gap)
  claim.mode = nil
  return release(lock, claim, stay_ms, next_gap)
end

-- Also adds the next waiter of the claim's process to the wait queue.
local function release_to_successor(lock, claim, stay_ms, next_gap)
  local successor = claim_of(ARGV[4])
  local waited_us = ARGV[5]
  local holds = stop_waiting(lock, claim)
  if lock.error then
    return lock.error
  end
  successor.since = now_us() - waited_us
  join(lock, successor, waiter_at(6))
  return pass_on(lock, claim, holds, stay_ms, next_gap)
end

-- Also caches a result, even if the claim no longer holds the lock. The first result stays.
local function release_with_result(lock, claim, stay_ms, result_key)
  local record = ARGV[4]
  local ttl_ms = ARGV[5]
  local holds = stop_waiting(lock, claim)
  if lock.error then
    return lock.error
  end
  local cached = redis.pcall('GET', result_key)
  -- As in `when_full.lua`: the body has run, so a full server must not lose its result.
  redis.pcall('ZREM', KEYS[2], '')
  local stored = cached or redis.pcall('SET', result_key, record, 'PX', ttl_ms)
  if has_failed(stored) then
    return stored
  end
  -- Wake all waiters to read the result. If this frees the lock, `settle` notifies the first.
  for index, entry in ipairs(lock.entries) do
    if index > 1 or not holds then
      notify(entry)
    end
  end
  pass_on(lock, claim, holds, stay_ms)
  if cached and cached ~= record then
    return OTHER_RESULT
  end
  return CACHED
end

local lock = read_lock(unpack(KEYS, 1, 4))
local last_key = KEYS[5]
local claim = claim_of(ARGV[1])
local stay_ms = tonumber(ARGV[2])
local kind = ARGV[3]
if kind == 'force' then
  return force_release(lock, claim, stay_ms, last_key)
elseif kind == 'successor' then
  return release_to_successor(lock, claim, stay_ms, last_key)
elseif kind == 'result' then
  return release_with_result(lock, claim, stay_ms, last_key)
end
return release(lock, claim, stay_ms, last_key)
