local GAP_MS, GAP_PERIOD_MS = 110, 1600

-- Releases a claim's lock, removes its entry from the wait queue, and passes the lock on. Returns
-- 1 (released), 0 (missing) or 2 (held by another claim).
--
-- - `stay_ms`: how long the lock stays held after this release (`hold_at_least`).
-- - `kind` is '' or one of these, followed by its arguments:
--   - 'force': ends all holders, if the lock still has the value `args[1]`.
--   - 'successor', value, microseconds waited, entry: adds that claim to the wait queue.
--   - 'result', record, ttl in ms: caches a result under `keys[5]`, even if the claim no longer
--     holds the lock. Returns 0 if a different result was cached first, else 1.
--
-- Otherwise `keys[5]` is optional, and stores when the next gap for other lock libraries is due.
local function release(keys, args)
  local lock, claim = read_lock(unpack(keys, 1, 4)), claim_of(args[1])
  local stay_ms, kind = tonumber(args[2]), args[3]

  claim.mode = kind ~= 'force' and claim.mode
  if not leave(lock, claim) then
    adopt_grant(lock, claim)
  end
  local holds = is_holder(lock, claim)
  if lock.error then
    return lock.error
  end

  local is_first_result
  if kind == 'result' then
    local cached = redis.pcall('GET', keys[5])
    local stored = cached or redis.pcall('SET', keys[5], args[4], 'PX', args[5])
    if has_failed(stored) then
      return stored
    end
    is_first_result = not cached or cached == args[4]
    -- Wake all waiters to read the result. If this frees the lock, `settle` notifies the first.
    for i = holds and 2 or 1, #lock.entries do
      notify(lock.entries[i])
    end
  elseif kind == 'successor' then
    local successor = claim_of(args[4])
    successor.since = select(2, now()) - args[5]
    join(lock, successor, {unpack(args, 6)})
  end

  local reply = holds and 1 or lock.value and not (claim.mode and lock.mode) and 2 or 0
  -- `shortcuts/release_holder.lua` must have the same effect.
  if claim.mode and lock.mode then
    if holds then
      lock.count = lock.count - redis.call('ZREM', lock.holders, claim.value)
    end
    if holds and stay_ms > 0 then
      lock.count = lock.count + redis.call('ZADD', lock.holders, now() + stay_ms, claim.value)
    end
    lock.value = end_with_last(lock.name, lock.holders, (now())) and lock.value
  elseif holds and stay_ms > 0 then
    redis.call('PEXPIRE', lock.name, stay_ms)
  elseif holds then
    lock.value, lock.count = false, 0
    if lock.mode then
      redis.call('DEL', lock.holders)
    end
  end

  -- Leave the lock free for a moment now and then. Other lock libraries poll (redis-py every
  -- 100 ms), so they would never get a lock that always passes straight to the next waiter.
  local first, next_gap = lock.entries[1], kind ~= 'result' and keys[5]
  local opens_gap = false
  if next_gap and holds and first and not lock.value then
    local due = tonumber(redis.pcall('GET', next_gap))
    opens_gap = not (due and due > now())
      and not redis.pcall('SET', next_gap, now() + GAP_PERIOD_MS, 'PX', 20 * GAP_PERIOD_MS).err and due
  end
  if opens_gap then
    join(lock, {value = GAP, token = GAP, since = 0}, {GAP_MS, '0', '0', '0', '0', ''})
  end
  -- The first waiter, and those that poll rarely, must learn when the lock will be free.
  if opens_gap or holds and stay_ms > 0 then
    notify(first)
    wake_sleepers(lock)
  end

  settle(lock)
  if kind == 'result' then
    return is_first_result and 1 or 0
  end
  return reply
end

