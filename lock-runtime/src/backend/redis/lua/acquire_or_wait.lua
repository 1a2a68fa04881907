-- Acquires an exclusive lock. If the lock is held, the claim joins the wait queue or keeps its
-- position there. If the lock is free but has waiters, it goes to the first waiter whose entry has
-- not expired. Returns the same as acquire.lua.
local lock = {name = KEYS[1], stream = KEYS[2], queue = KEYS[3], holders = KEYS[4]}
local value, ttl_ms, fences, waited_ms = ARGV[1], ARGV[2], ARGV[3], ARGV[4]
local waiter = {
  keep_ms = ARGV[5], valid_ms = ARGV[6], channel = ARGV[7], request_number = ARGV[8],
  calls = ARGV[9], fences = ARGV[10]
}

local now = server_ms()
local held, gap_ms = redis.pcall('GET', lock.name), nil
if type(held) == 'table' then
  return held
end
waiter.since = now - waited_ms

-- Returns true for the entry of a shared or semaphore claim that started waiting later than this
-- claim. Such an entry has 0 `fences`, which is checked first because parsing is slow.
local function is_behind(text)
  local position = string.find(text, '^%d+ %d+ 0 ') and parse_position(text, now)
  return position and position.since > waiter.since and mode_of(position.value)
end

if held and token_of(held) ~= token_of(value) then
  join_queue(lock, waiter, value, now, is_behind)
  mark(lock.name, held)
  return {0, redis.call('PTTL', lock.name), oldest_holder(held, lock.holders, now)}
end
local queues, is_free, may_be_queued = wait_queues(value, now), not held, true
-- If the lock is free, check for waiters with LINDEX, which does not write. Redis ignores its
-- memory limit after a script's first write, so a write here would make a server that is out of
-- memory accept the SET below.
if is_free and type(redis.pcall('LINDEX', lock.queue, '0')) == 'string' then
  held, gap_ms = queues.grant_next(lock)
  may_be_queued = not queues.is_own(held)
end
if not (held or gap_ms) or queues.is_own(held) then
  if not is_free then
    -- The claim already holds the lock, so the SET below must succeed even if the server is out of
    -- memory. Redis ignores its memory limit after a script's first write, so write with PEXPIRE
    -- first.
    redis.pcall('PEXPIRE', lock.name, ttl_ms)
  end
  local done = redis.pcall('SET', lock.name, value, 'PX', ttl_ms)
  if type(done) == 'table' and done.err then
    return done
  end
  local fence, refused = draw_fences(lock.stream, fences)
  if refused then
    if is_free then
      redis.call('DEL', lock.name)
    end
    return refused
  end
  if may_be_queued then
    queues.leave(lock)
  end
  return fence
end
join_queue(lock, waiter, value, now, is_behind)
if gap_ms then
  return {0, gap_ms, ''}
end
return {0, redis.call('PTTL', lock.name), oldest_holder(held, lock.holders, now)}
