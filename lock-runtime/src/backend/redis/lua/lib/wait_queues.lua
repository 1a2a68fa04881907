-- The server's wait queues. This file requires `fences.lua`, `values.lua` and `holders.lua`.
--
-- A wait queue is a sorted set with an entry for each waiting claim. The score is the claim's
-- arrival time in microseconds. The member is the claim's value, a line break, and these fields:
-- - when the entry expires (ms since 1970)
-- - how long (ms) the entry lasts if its waiter polls as usual
-- - 0. For any other number, the previous release grants the lock, even to a dead waiter.
-- - how many calls are waiting in the claim's process
-- - the number of the claim's last request, and the channel for its messages
-- - `grant=TTL,COUNT`, if a release may grant the lock: for that many ms, and with that many
--   fencing tokens. Otherwise a release only reserves the lock, and the claim must ask again.
-- - any fields of a later version
--
-- A message is a fencing token (0 for "send another acquire"), the request number, and the owner
-- token.
--
-- A wait queue counts as empty if the Redis user lacks permission for one of its commands, or if
-- another program stores something else there.

-- The value of an entry that stands for no waiter. It keeps the lock free for a moment, so that
-- other lock libraries, which only poll, can get it.
local GAP = 'gap'
-- Keep in sync with `POSITION_TTL`.
local POSITION_MS = 1500

-- TIME is called lazily, because an uncontended exclusive lock does not need it.
local time

-- Returns the server's time in ms.
local function now()
  time = time or redis.call('TIME')
  return time[1] * 1000 + math.floor(time[2] / 1000)
end

local function now_us()
  time = time or redis.call('TIME')
  return time[1] * 1000000 + time[2]
end

local function has_failed(reply)
  return type(reply) == 'table' and reply.err
end

local function claim_of(value)
  return {value = value, token = token_of(value), mode = mode_of(value)}
end

-- Decodes the arguments from `ARGV[first]` on, with which a claim joins a wait queue. A release
-- may grant it the lock for `ttl_ms`, unless it asks for no fencing token.
local function waiter_at(first, ttl_ms)
  local fences = ARGV[first + 2]
  local tail = ARGV[first + 5]
  if fences ~= '0' then
    tail = tail .. ' grant=' .. ttl_ms .. ',' .. fences
  end
  return {
    position_ms = ARGV[first],
    awake_ms = ARGV[first + 1],
    calls = ARGV[first + 3],
    request_number = ARGV[first + 4],
    tail = tail,
  }
end

-- Returns the entry that a member of a wait queue stands for, or nil if it is none or has expired.
local function parse_entry(member, score)
  local value, valid_until, awake_ms, request_number, tail =
    string.match(member, '^([^\n]*)\n(%d+) (%d+) %d+ %d+ (%d+) (.*)$')
  valid_until = tonumber(valid_until)
  if not value or valid_until <= now() then
    return nil
  end
  return {
    value = value,
    token = token_of(value),
    mode = mode_of(value),
    text = member,
    since = tonumber(score),
    valid_until = valid_until,
    awake_ms = awake_ms,
    request_number = request_number,
    -- The channel and the fields after it. Only a release needs them apart.
    tail = tail,
  }
end

-- Sets `lock.entries`, and removes the expired ones. If the token `poller` waits behind an
-- exclusive holder, the other entries cannot matter, and are left out. `lock.rank` then counts
-- those ahead, and `lock.last_end` is when the last one expires.
local function read_entries(lock, poller)
  if poller and lock.value and not lock.mode and token_of(lock.value) ~= poller then
    for index, member in ipairs(redis.pcall('ZRANGE', lock.queue, '0', '-1')) do
      if string.sub(member, 1, #poller) == poller then
        lock.rank = index - 1
        lock.last_end = now() + redis.call('PTTL', lock.queue)
        break
      end
    end
  end
  local members = redis.pcall('ZRANGE', lock.queue, lock.rank or '0', lock.rank or '-1', 'WITHSCORES')
  lock.has_queue = not has_failed(members)
  for i = 1, #members, 2 do
    local entry = parse_entry(members[i], members[i + 1])
    if entry then
      table.insert(lock.entries, entry)
    else
      redis.pcall('ZREM', lock.queue, members[i])
    end
  end
end

-- Reads a lock, and removes its expired holders and entries. Besides its keys, the result has:
-- - `value` and `mode`, if it has a holder, and `count`, the number of holders with a mode
-- - `is_reserved`, or `error` if it cannot be read
-- - `entries`, and `has_queue` if the wait queue can be used
local function read_lock(name, queue, holders, stream, poller)
  local lock = {name = name, queue = queue, holders = holders, stream = stream, count = 0, entries = {}}
  local held = redis.pcall('GET', name)
  if has_failed(held) then
    lock.error = held
  elseif held and has_flag(held, RESERVED_FLAG) then
    lock.is_reserved = true
  elseif held then
    lock.value = held
    lock.mode = mode_of(held)
  end
  if lock.mode then
    -- Write only if necessary: after a script's first write, Redis ignores its memory limit.
    if has_expired_holder(holders, now()) then
      redis.call('ZREMRANGEBYSCORE', holders, '-inf', now())
    end
    lock.count = redis.call('ZCARD', holders)
  end
  read_entries(lock, poller)
  return lock
end

local function is_holder(lock, claim)
  if claim.mode then
    return lock.mode and redis.call('ZSCORE', lock.holders, claim.value)
  end
  return lock.value and token_of(lock.value) == claim.token
end

-- Returns true if claims with these modes can hold a lock together: both are shared, or both are
-- semaphores.
local function is_compatible(one, other)
  return one and other and (one == 'shared') == (other == 'shared')
end

local function capacity(mode)
  if not mode then
    return 1
  end
  return tonumber(mode) or math.huge
end

-- Returns true if the claim may be granted: the claim, the holders and all older waiters could hold
-- the lock at the same time.
local function fits(lock, claim)
  if lock.value and not is_compatible(claim.mode, lock.mode) then
    return false
  end
  local count = lock.count
  for _, entry in ipairs(lock.entries) do
    if entry.token == claim.token or entry.since > claim.since then
      break
    end
    count = count + 1
    if not is_compatible(claim.mode, entry.mode) or count >= capacity(entry.mode) then
      return false
    end
  end
  return count < capacity(claim.mode)
end

-- Returns the claim's entry, and its index.
local function entry_of(lock, claim)
  for index, entry in ipairs(lock.entries) do
    if entry.token == claim.token then
      return entry, index
    end
  end
end

-- Removes the claim's entry. Returns true if it had one.
local function leave(lock, claim)
  local entry, index = entry_of(lock, claim)
  if entry then
    redis.pcall('ZREM', lock.queue, entry.text)
    table.remove(lock.entries, index)
  end
  return entry ~= nil
end

-- Adds or replaces the claim's entry. `waiter` is a result of `waiter_at`. Returns the number of
-- entries ahead, or nil on failure.
local function join(lock, claim, waiter)
  if not lock.has_queue then
    return nil
  end
  -- Do not join without permission for ZREM. The entry could never be removed, and would be granted
  -- the lock again and again.
  if not leave(lock, claim) and has_failed(redis.pcall('ZREM', lock.queue, '')) then
    return nil
  end
  local valid_until = now() + waiter.position_ms
  local fields = {
    string.format('%.0f', valid_until),
    waiter.awake_ms, '0', waiter.calls, waiter.request_number, waiter.tail,
  }
  local entry = {
    value = claim.value,
    token = claim.token,
    mode = claim.mode,
    text = claim.value .. '\n' .. table.concat(fields, ' '),
    since = claim.since,
    valid_until = valid_until,
    awake_ms = waiter.awake_ms,
    request_number = waiter.request_number,
    tail = waiter.tail,
  }
  local ahead = 0
  local last_end = math.max(valid_until, lock.last_end or 0)
  for _, other in ipairs(lock.entries) do
    if other.since <= entry.since then
      ahead = ahead + 1
    end
    last_end = math.max(last_end, other.valid_until)
  end
  if has_failed(redis.pcall('ZADD', lock.queue, entry.since, entry.text))
    or has_failed(redis.pcall('PEXPIRE', lock.queue, last_end - now()))
  then
    redis.pcall('ZREM', lock.queue, entry.text)
    return nil
  end
  table.insert(lock.entries, ahead + 1, entry)
  return lock.rank or ahead
end

-- A namespace can contain spaces, so the channel ends only after its last part.
local function channel_of(entry)
  return string.match(entry.tail, '^.*:granted:%S*') or entry.tail
end

local function notify(entry, fence)
  if entry and entry.value ~= GAP then
    redis.pcall('PUBLISH', channel_of(entry), (fence or '0') .. ' ' .. entry.request_number .. ' ' .. entry.token)
  end
end

-- Returns the ttl and the number of fencing tokens for a grant, or nil if the waiter must ask. A
-- killed waiter would block the lock for that ttl, but it is no longer subscribed. PUBLISH cannot
-- tell that, because it also counts other clients' patterns. A cluster node counts only its own
-- subscribers.
local function grant_terms(entry)
  local ttl_ms, fences = string.match(entry.tail, '^.*:granted:%S* grant=(%d+),(%d+)')
  if ttl_ms and (redis.pcall('PUBSUB', 'NUMSUB', channel_of(entry))[2] or 0) > 0 then
    return ttl_ms, fences
  end
  return nil
end

-- Returns true if the entry lasts longer than usual, because its waiter polls rarely. A slow server
-- lengthens entries too, but also their `awake_ms`.
local function is_asleep(entry)
  return entry.valid_until > now() + math.max(POSITION_MS, entry.awake_ms)
end

-- Tells the sleeping waiters to ask, and gives them only the usual time for that.
local function wake_sleepers(lock)
  for _, entry in ipairs(lock.entries) do
    if is_asleep(entry) then
      redis.pcall('ZREM', lock.queue, entry.text)
      entry.valid_until = now() + POSITION_MS
      entry.text = string.gsub(entry.text, '\n%d+', string.format('\n%.0f', entry.valid_until), 1)
      redis.pcall('ZADD', lock.queue, entry.since, entry.text)
      -- If this is the only entry, the queue's expiry was deleted with it.
      if not lock.entries[2] then
        redis.pcall('PEXPIRE', lock.queue, POSITION_MS)
      end
      notify(entry)
    end
  end
end

-- Makes the claim a holder. `shortcuts/acquire_holder.lua` must write the same.
local function take(lock, claim, ttl_ms)
  -- The first holder of a shared lock always writes a new value. Otherwise a release that is still
  -- running in steps (migrating_holders.rs) could match the old value and delete the lock.
  local is_first = lock.count == 0
  -- Write the holder set first, so that a user without permission for it takes no lock.
  if claim.mode then
    if is_first then
      -- The set of a lock that was deleted would count against the new holders.
      redis.call('DEL', lock.holders)
    end
    lock.count = lock.count + redis.call('ZADD', lock.holders, now() + ttl_ms, claim.value)
    redis.call('PEXPIRE', lock.holders, ttl_ms)
  end
  if is_first then
    redis.call('SET', lock.name, claim.value, 'PX', ttl_ms)
  else
    end_with_last(lock.name, lock.holders, now())
  end
  lock.value = claim.value
  lock.mode = claim.mode
end

-- Finds a grant that the claim has not heard of yet. The holder set has it under the value of an
-- earlier request, whose timestamp differs.
local function adopt_grant(lock, claim)
  if not claim.mode or not lock.mode or is_holder(lock, claim) then
    return
  end
  -- A grant is recent, so it is usually among the last to expire.
  for from = 0, lock.count - 1, 16 do
    local holders = redis.call('ZREVRANGE', lock.holders, from, from + 15, 'WITHSCORES')
    for i = 1, #holders, 2 do
      if string.sub(holders[i], 1, #claim.token) == claim.token then
        redis.call('ZREM', lock.holders, holders[i])
        redis.call('ZADD', lock.holders, holders[i + 1], claim.value)
        end_with_last(lock.name, lock.holders, now())
        return
      end
    end
  end
end

-- Keeps a free lock for its first waiter, if it has one.
local function reserve(lock)
  local first = lock.entries[1]
  if first and first.value ~= GAP then
    redis.pcall('SET', lock.name, first.value .. RESERVED_FLAG, 'PX', first.valid_until - now())
  end
end

-- Grants the lock to each entry at the front that fits, or tells it to ask. Call this after a
-- holder or a waiter has left.
local function settle(lock)
  -- Run DEL first: a server that is out of memory accepts other writes only after a script's first
  -- write.
  if not lock.value then
    redis.call('DEL', lock.name)
  end
  local has_room = lock.entries[1] and fits(lock, lock.entries[1])
  -- An entry that is granted the lock leaves the list, and the next one takes its index.
  local index = 1
  while lock.entries[index] and fits(lock, lock.entries[index]) do
    local entry = lock.entries[index]
    local ttl_ms, fences = grant_terms(entry)
    local fence = ttl_ms and draw_fences(lock.stream, fences)
    if fence and pcall(take, lock, entry, ttl_ms) and leave(lock, entry) then
      notify(entry, fence)
    else
      notify(entry)
      index = index + 1
    end
  end
  if has_room then
    wake_sleepers(lock)
  end
  if not lock.value then
    reserve(lock)
  end
end

