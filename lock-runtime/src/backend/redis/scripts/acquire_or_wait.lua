-- Runs after fences.lua, modes.lua and waiters.lua. KEYS: those of waiters.lua, and the set of holders.
-- ARGV: value, ttl in ms, number of fences, ttl of a later grant in ms, ttl of the queue position in ms, channel,
-- request number, number of calls that wait in this process, for how many ms the claim has waited.
-- Returns the same as acquire.lua. If the lock is taken, the claim joins the queue or keeps its position. If it is
-- free, the first waiter with a valid position gets it.
local me, ttl = ARGV[1], ARGV[2]
local held = redis.pcall('GET', lock)
if type(held) == 'table' then
  return held
end
local is_free = not held
local may_be_queued = true
-- Not LPOP: after one write, a server without memory allows all others of the script.
if is_free and type(redis.pcall('LINDEX', queue, 0)) == 'string' then
  held = grant()
  may_be_queued = not is_mine(held)
end
if not held or is_mine(held) then
  if not is_free then
    -- The claim holds the lock, perhaps with the value of an earlier request. PEXPIRE works if the server has no memory, and
    -- after it the server allows SET.
    redis.call('PEXPIRE', lock, ttl)
  end
  local done = redis.pcall('SET', lock, me, 'PX', ttl)
  if type(done) == 'table' and done.err then
    return done
  end
  local fence, refused = fences(ARGV[3])
  if refused then
    if is_free then
      redis.call('DEL', lock)
    end
    return refused
  end
  if may_be_queued then
    leave_queue()
  end
  return fence
end
join_queue(now - ARGV[9])
return {0, redis.call('PTTL', lock), (oldest(held, KEYS[4], now))}
