-- The queue of waiters for a lock. Runs after fences.lua and modes.lua.
-- KEYS: lock, stream of fences, queue. The queue is a list with one position for each waiter, in their order:
--   the time until which it is valid (ms since 1970), the ttl of a grant in ms, the number of fences, the time since which
--   it waits, the number of calls that wait in this process,
--   the channel, the number of the waiter's last request, its value
-- The list expires with its last position. A message consists of the first fence of a grant (0: the waiter should send
-- another acquire), the request number and the value.
-- A list, because a release is a fifth slower with a sorted set and a hash (measured). The search for a position takes
-- 0.2 us for each waiting process.
-- The user may lack the permission for the queue, or another client may use its name. Then the queue counts as empty.
-- If the ttl of a grant is 0, the waiter is not granted the lock, because it wants to share it, or wants several. It is notified, and
-- the lock is reserved for RESERVED_MS, until it sends another acquire.
local RESERVED_MS = 200
-- For so long, others wait for it at most.
local GRANT_MS = 1500
local lock, queue = KEYS[1], KEYS[3]
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
-- A call skips at most so many invalid positions, because it blocks the server.
local MAX_SKIPPED = 1000

-- Each request of a waiter has a new value, with the time of the request. The token, its first word, is the same.
local token = string.match(ARGV[1], '^%S*')
local function is_mine(value)
  return type(value) == 'string' and string.match(value, '^%S*') == token
end

-- Splits a position. A namespace, and so the channel, may have a space. The sixth part is the end of a message; it consists of the last two.
local function split(position)
  return string.match(position, '^(%d+) (%d+) (%d+) (%d+) %d+ (.-:granted:%S+) ((%d+) (.*))$')
end

-- The position of this claim, and its index.
local function own_position()
  local positions = redis.pcall('LRANGE', queue, 0, -1)
  for i = 1, #positions do
    -- Most positions are not split, which takes longer.
    if string.find(positions[i], token, 1, true) and is_mine(select(8, split(positions[i]))) then
      return positions[i], i - 1
    end
  end
end

local function leave_queue()
  local position = own_position()
  if position then
    redis.pcall('LREM', queue, 1, position)
  end
  return position
end

-- Lets the queue live at least so long. Twice the time, so that not every request must set it.
local function keep_queue(ms)
  if redis.call('PTTL', queue) < ms then
    redis.call('PEXPIRE', queue, 2 * ms)
  end
end

-- Stores the position of this claim, or replaces it. `ARGV` is that of acquire_or_wait.lua. `since`: the time since which it waits.
-- `next`: the position behind it, if the claim does not join at the end.
local function join_queue(since, next)
  local old, index = own_position()
  if old then
    since = math.min(since, (select(4, split(old))))
  end
  local position = table.concat({now + ARGV[5], ARGV[4], ARGV[3], since, ARGV[8], ARGV[6], ARGV[7], ARGV[1]}, ' ')
  local queued
  if index then
    queued = redis.pcall('LSET', queue, index, position)
  elseif next then
    queued = redis.pcall('LINSERT', queue, 'BEFORE', next, position)
  else
    queued = redis.pcall('RPUSH', queue, position)
  end
  if not (type(queued) == 'table' and queued.err) then
    keep_queue(tonumber(ARGV[5]))
  end
end

-- Tells the first waiter to send another acquire, because the lock's ttl has changed.
local function notify_first()
  local first = redis.pcall('LINDEX', queue, 0)
  if type(first) == 'string' then
    local valid_until, _, _, _, channel, ending = split(first)
    if valid_until and tonumber(valid_until) >= now then
      redis.pcall('PUBLISH', channel, '0 ' .. ending)
    end
  end
end

-- Notifies the waiters at the front of the queue that can take the lock now. It is free, or it has `count` holders with this mode.
local function notify_sharing(count, last)
  local positions = redis.pcall('LRANGE', queue, 0, MAX_SKIPPED - 1)
  for i = 1, #positions do
    local valid_until, ttl, _, _, channel, ending, _, claim = split(positions[i])
    if valid_until and tonumber(valid_until) >= now then
      local mode = mode_of(claim)
      if ttl ~= '0' or (last and not is_compatible(last, mode)) or count >= (tonumber(mode) or math.huge) then
        return
      end
      redis.pcall('PUBLISH', channel, '0 ' .. ending)
      last, count = mode or 'alone', count + 1
      if not mode then
        return
      end
    end
  end
end

-- Grants the lock to the first waiter with a valid position, or reserves it, and notifies it and the next one. Returns its value. If it
-- is this claim, only removes its position. `position`: the first one, if it was removed already.
-- LPOP comes first: after it, a server without memory allows the other writes.
local function grant(position)
  for _ = 1, MAX_SKIPPED do
    position = position or redis.pcall('LPOP', queue)
    if type(position) ~= 'string' then
      return nil
    end
    local valid_until, ttl, count, _, channel, ending, _, claim = split(position)
    if is_mine(claim) then
      return claim
    end
    if valid_until and tonumber(valid_until) >= now then
      if ttl == '0' then
        -- The waiter may be dead. A living one makes its position valid again.
        valid_until = math.min(valid_until, now + GRANT_MS)
        redis.pcall('LPUSH', queue, (string.gsub(position, '^%d+', string.format('%.0f', valid_until))))
        keep_queue(valid_until - now + 1)
        redis.pcall('SET', lock, claim .. RESERVED, 'PX', RESERVED_MS)
        notify_sharing(0)
        return claim
      end
      local fence = fences(count)
      local set = fence and redis.pcall('SET', lock, claim, 'PX', ttl)
      if set and not set.err then
        redis.pcall('PUBLISH', channel, fence .. ' ' .. ending)
        notify_first()
        return claim
      end
      redis.pcall('PUBLISH', channel, '0 ' .. ending)
      return nil
    end
    position = nil
  end
end

