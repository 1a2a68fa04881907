-- The server's wait queues. This file requires the other three libraries in this folder.
--
-- A wait queue is a list with one entry (a `position`) per waiter, in order. It expires with its
-- last entry. An entry has these fields:
-- - its expiry time (ms since 1970)
-- - the lock's ttl (ms) when a release passes it to the waiter
-- - how many fencing tokens a release grants to the waiter. This is 0 if the claim is
--   non-exclusive, has several locks, or needs replicas. With 0, a release only reserves the lock,
--   and the waiter must acquire again.
-- - when the waiter started waiting
-- - how many calls are waiting in its process
-- - the waiter's channel, last request number, and lock value
--
-- A message to a waiter contains one of these, followed by the request number and the value:
-- - the first fencing token of a grant
-- - 0, which means "send another acquire"
-- - `next`, which means "the lock has a new holder, and you are the first waiter"
--
-- A list is used because a sorted set plus a hash makes a release 20% slower (measured). Searching
-- the list takes only 0.2 us per waiting process.
--
-- A wait queue counts as empty if the Redis user lacks permission for its key, or if another
-- program stores something else there.

-- The suffix of a lock's value while the lock is reserved: it has no holder, and a waiter has been
-- told to acquire it.
local RESERVED = '\t-next'

local function is_reserved(held)
  return string.sub(held, -#RESERVED) == RESERVED
end

-- Returns the owner token, which is the first word of a claim's value. Compare claims by this word
-- only, because the rest of the value can change between the requests of one claim.
local function token_of(value)
  return string.match(value, '^%S*')
end

local function format_position(waiter, value, since, now)
  return table.concat({
    now + waiter.valid_ms, waiter.keep_ms, waiter.fences, since, waiter.calls, waiter.channel,
    waiter.request_number, value
  }, ' ')
end

-- Parses a wait queue entry. The channel name may contain spaces, because the namespace may.
local function parse_position(text, now)
  local valid_until, keep_ms, fences, since, channel, ending, claim =
    string.match(text, '^(%d+) (%d+) (%d+) (%d+) %d+ (.-:granted:%S+) (%d+ (.*))$')
  valid_until = tonumber(valid_until) or 0
  return {
    is_valid = valid_until >= now, valid_until = valid_until, keep_ms = keep_ms, fences = fences,
    since = tonumber(since) or 0,
    channel = channel, ending = ending, value = claim,
  }
end

-- Returns true for a placeholder entry, which `open_gap_if_due` adds with a `keep_ms` of 0. It
-- stands for no waiter. It keeps the lock free for a moment, so that other lock libraries, which
-- only poll, can get it.
local function is_gap(position)
  return position.keep_ms == '0'
end

-- Returns the index in `texts` of the entry with this owner token, and the parsed entry.
local function find_position(texts, token, now)
  for i = 1, #texts do
    -- Search for the token first, because parsing every entry is slow.
    local position = string.find(texts[i], token, 1, true) and parse_position(texts[i], now)
    if position and position.value and token_of(position.value) == token then
      return i, position
    end
  end
end

-- Adds the claim `value` to the wait queue, or updates its entry. A new entry is inserted before
-- the first entry for which `is_behind` returns true.
local function join_queue(lock, waiter, value, now, is_behind)
  local texts = redis.pcall('LRANGE', lock.queue, '0', '-1')
  local own, position = find_position(texts, token_of(value), now)
  local since = own and math.min(waiter.since, position.since) or waiter.since
  local text, behind, joined = format_position(waiter, value, since, now), nil, nil
  for i = 1, own and 0 or #texts do
    behind = behind or is_behind(texts[i]) and texts[i]
  end
  if own then
    joined = redis.pcall('LSET', lock.queue, own - 1, text)
  elseif behind then
    joined = redis.pcall('LINSERT', lock.queue, 'BEFORE', behind, text)
  end
  -- Append the entry if it belongs at the end, or if the user lacks permission for LINSERT.
  if not own and type(joined) ~= 'number' then
    joined = redis.pcall('RPUSH', lock.queue, text)
  end
  if type(joined) == 'table' and joined.err then
    return
  end
  -- The wait queue must outlive the entry. Double the time, so that later calls need not write. A
  -- length of 1 means that RPUSH has created the queue.
  if (joined == 1 or redis.call('PTTL', lock.queue) < tonumber(waiter.valid_ms))
    and type(redis.pcall('PEXPIRE', lock.queue, 2 * waiter.valid_ms)) == 'table'
  then
    -- The user lacks permission for PEXPIRE, so the queue would never expire. Poll instead.
    redis.pcall('LREM', lock.queue, '1', text)
  end
end

local function notify(position, word)
  redis.pcall('PUBLISH', position.channel, (word or '0') .. ' ' .. position.ending)
end

-- Notifies the first waiter, because the time at which it can get the lock has changed. `text` is
-- the first entry of the wait queue, if the caller has already read it.
local function notify_first(lock, now, word, text)
  text = text or redis.pcall('LINDEX', lock.queue, '0')
  local position = type(text) == 'string' and parse_position(text, now)
  if position and is_gap(position) then
    text = redis.pcall('LINDEX', lock.queue, '1')
    position = type(text) == 'string' and parse_position(text, now)
  end
  if position and position.is_valid and not is_gap(position) then
    notify(position, word)
  end
end

-- Grants the lock to a waiter whose entry has been removed, and notifies the next waiter. If the
-- server rejects the grant, tells the waiter to send another acquire, and returns false.
local function grant(lock, position, now)
  local fence = draw_fences(lock.stream, position.fences)
  local next = redis.pcall('LINDEX', lock.queue, '0')
  local value = next and position.value .. MARK or position.value
  local set = fence and redis.pcall('SET', lock.name, value, 'PX', position.keep_ms)
  local is_granted = set and not set.err
  notify(position, is_granted and fence)
  if is_granted and next then
    notify_first(lock, now, 'next', next)
  end
  return is_granted
end

-- Appends MARK to the lock's value (`held`), so that the holder's release checks the wait queue.
-- Does nothing unless the holder is an exclusive claim from this library.
local function mark(name, held)
  if string.sub(held, -#MARK) == MARK
    or not string.find(held, '^%x+%-%x+%-%x+%-%x+%-%x+ [^\t]*\t[^\t]*\t%d+$')
  then
    return
  end
  if redis.pcall('SET', name, held .. MARK, 'KEEPTTL').err then
    -- Redis 5 has no KEEPTTL. Add 1 ms, because PTTL rounds down.
    local left = redis.call('PTTL', name)
    if left >= 0 then
      redis.pcall('SET', name, held .. MARK, 'PX', left + 1)
    end
  end
end

-- Returns the wait queue functions for the claim `value` at time `now`. Their `lock` argument is a
-- table of keys: {name, stream, queue, holders}. Creating these closures takes as long as ten Redis
-- commands, so the scripts' fast paths do not call this function.
local function wait_queues(value, now)
  local queues = {}
  -- One call skips at most this many expired entries, because the script blocks the server.
  local MAX_SKIPPED = 1000
  -- A waiter for which the lock is reserved may be dead. Its entry in the wait queue therefore
  -- expires at most this long after the reservation does, unless the waiter refreshes it.
  local NOTIFIED_MS = 1300
  local token = token_of(value)

  local function is_own(other)
    return type(other) == 'string' and token_of(other) == token
  end
  queues.is_own = is_own

  -- Returns true if claims with these modes can hold a lock together: both are 'shared', or both
  -- are semaphore permit counts. The mode of an exclusive claim is nil, which is compatible with
  -- nothing.
  local function is_compatible(one, other)
    return one and other and (one == 'shared') == (other == 'shared')
  end
  queues.is_compatible = is_compatible

  local function parse(text)
    return parse_position(text, now)
  end
  queues.parse = parse

  function queues.own_position(lock)
    local texts = redis.pcall('LRANGE', lock.queue, '0', '-1')
    return texts[find_position(texts, token, now) or 0]
  end

  -- Removes the claim's entry. Returns true if it had one.
  function queues.leave(lock)
    local text = queues.own_position(lock)
    if text then
      redis.pcall('LREM', lock.queue, '1', text)
    end
    return text ~= nil
  end

  function queues.notify_all(lock)
    local texts = redis.pcall('LRANGE', lock.queue, '0', MAX_SKIPPED - 1)
    for i = 1, #texts do
      local position = parse(texts[i])
      if position.is_valid and not is_gap(position) then
        notify(position)
      end
    end
  end

  -- Notifies the waiters at the front of the wait queue that can acquire the lock now. `count` is
  -- the lock's current number of holders, and `last` is their mode, or nil if the lock is free.
  function queues.notify_sharing(lock, count, last)
    local texts = redis.pcall('LRANGE', lock.queue, '0', MAX_SKIPPED - 1)
    for i = 1, #texts do
      local position = parse(texts[i])
      if position.is_valid and not is_gap(position) then
        local mode = mode_of(position.value)
        if position.fences ~= '0' or (last and not is_compatible(last, mode))
          or count >= (tonumber(mode) or math.huge)
        then
          return
        end
        notify(position)
        if not mode then
          return
        end
        last, count = mode, count + 1
      end
    end
  end

  -- Passes the lock to the first waiter whose entry has not expired. Returns that waiter's value,
  -- or nil if there is none. Special cases:
  -- - If the entry's `fences` is 0, only reserves the lock. The waiter then sends its own acquire.
  -- - If the entry is the caller's own, only removes the entry.
  -- - If the entry is a placeholder (`is_gap`), returns nil and the placeholder's remaining ms.
  --
  -- Keep the LPOP or PEXPIRE before any SET or LSET. When Redis is out of memory, it accepts SET
  -- and LSET only if the script has already written something.
  function queues.grant_next(lock)
    for _ = 1, MAX_SKIPPED do
      local text = redis.pcall('LINDEX', lock.queue, '0')
      if type(text) ~= 'string' then
        return nil
      end
      local position = parse(text)
      local stays = position.is_valid and position.fences == '0' and not is_own(position.value)
      if not stays and type(redis.pcall('LPOP', lock.queue)) ~= 'string' then
        return nil
      end
      if is_own(position.value) then
        return position.value
      end
      if stays then
        -- The entry stays in the wait queue until its waiter sends an acquire. Shorten the entry's
        -- expiry time, so that a dead waiter does not block the queue for long. A live waiter
        -- refreshes it with its next request.
        local valid_until = math.min(position.valid_until, now + position.keep_ms + NOTIFIED_MS)
        redis.call('PEXPIRE', lock.queue,
          math.max(redis.call('PTTL', lock.queue), valid_until - now + 1))
        redis.pcall('LSET', lock.queue,
          '0', (string.gsub(text, '^%d+', string.format('%.0f', valid_until))))
        if is_gap(position) then
          return nil, valid_until - now
        end
        redis.pcall('SET', lock.name, position.value .. RESERVED, 'PX', position.keep_ms)
        queues.notify_sharing(lock, 0)
        return position.value
      elseif position.is_valid then
        return grant(lock, position, now) and position.value or nil
      end
    end
  end

  -- Passes a lock that has no holder to the next waiter. If it cannot be passed on, deletes the
  -- lock and announces that on `channel`, for subscribers that are not in the wait queue.
  function queues.pass_on(lock, channel)
    local next, gap_ms = queues.grant_next(lock)
    -- A claim has several entries if its Redis user may append to the wait queue but not search it.
    while is_own(next) do
      next, gap_ms = queues.grant_next(lock)
    end
    if not next then
      redis.call('DEL', lock.name)
      redis.pcall('PUBLISH', channel, '')
    end
    if gap_ms then
      notify_first(lock, now)
    end
  end

  -- Periodically keeps the lock free for a moment, by putting a placeholder entry first in the wait
  -- queue. This gives other lock libraries a chance. They poll instead of joining the wait queue
  -- (redis-py, for example, every 100 ms), so they would never get a lock that always passes
  -- straight to the next waiter. The key `next_gap` stores when the next such pause is due.
  function queues.open_gap_if_due(lock, next_gap)
    local GAP_MS, PERIOD_MS = 110, 1600
    local due = tonumber(redis.pcall('GET', next_gap))
    if due and due > now then
      return
    end
    local planned = redis.pcall('SET', next_gap, now + PERIOD_MS, 'PX', 20 * PERIOD_MS)
    if due and not planned.err then
      redis.pcall('LPUSH', lock.queue, (now + GAP_MS) .. ' 0 0 0 0 :granted:nobody 0 gap')
    end
  end

  -- Releases the claim's exclusive lock: at once if `stay_ms` is 0, and otherwise by letting it
  -- expire after `stay_ms`. If the claim does not hold the lock, removes the claim from the wait
  -- queue. `held` is the lock's stored value. Returns 1 (released), 0 (missing) or 2 (held by
  -- another claim).
  function queues.release(lock, held, stay_ms, channel)
    if is_own(held) and stay_ms > 0 then
      redis.call('PEXPIRE', lock.name, stay_ms)
      notify_first(lock, now)
      redis.pcall('PUBLISH', channel, '')
      return 1
    end
    if is_own(held) then
      queues.pass_on(lock, channel)
      return 1
    end
    local was_waiting = queues.leave(lock)
    if type(held) == 'table' then
      return held
    end
    if not held then
      queues.pass_on(lock, channel)
      return 0
    end
    -- `mode_of(held)` is set if readers or semaphore callers hold the lock. This claim may have
    -- kept the waiters behind it from joining them, so notify those waiters now that it has left
    -- the wait queue.
    if was_waiting and mode_of(held) then
      queues.notify_sharing(lock, 0, mode_of(held))
    end
    return 2
  end

  -- Like `release`, for a claim that may be one of several holders.
  function queues.release_holder(lock, held, stay_ms, channel)
    local was_waiting = queues.leave(lock)
    if type(held) == 'table' then
      return held
    end
    local mode, own_end = held and mode_of(held), nil
    if mode then
      redis.call('ZREMRANGEBYSCORE', lock.holders, '-inf', now)
      own_end = tonumber(redis.call('ZSCORE', lock.holders, value))
      if own_end then
        redis.call('ZREM', lock.holders, value)
        if stay_ms > 0 then
          redis.call('ZADD', lock.holders, now + stay_ms, value)
        end
      end
      local last_end = end_with_last(lock.name, lock.holders, now)
      if last_end then
        if (own_end or was_waiting) and redis.pcall('LINDEX', lock.queue, '0') then
          -- Notify the first waiter if the lock now expires sooner, because the released hold
          -- (`own_end`) would have outlasted all others (`last_end`). Do not compare PTTLs instead:
          -- up to Redis 7.0, PTTL keeps decreasing while a script runs.
          if own_end and tonumber(last_end) < own_end then
            notify_first(lock, now)
          end
          queues.notify_sharing(lock, redis.call('ZCARD', lock.holders), mode)
        end
        if own_end then
          redis.pcall('PUBLISH', channel, '')
        end
        return own_end and 1 or 0
      end
    elseif held and not is_reserved(held) then
      if not is_own(held) then
        return 2
      end
      own_end = now
    end
    if own_end or was_waiting or mode then
      queues.pass_on(lock, channel)
    end
    return own_end and 1 or 0
  end

  return queues
end

