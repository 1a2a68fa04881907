-- A waiter appends this flag to the value of an exclusive lock. The holder's release then does not
-- just delete the lock, but passes it on. Keep in sync with `reply.rs`.
local WAITERS_FLAG = '\t-waited'

-- Returns true if `held`, the lock's stored value, equals `value` with or without the flag.
local function is_held_by(held, value)
  return held == value or held == value .. WAITERS_FLAG
end

-- Returns the owner token, which is the first word of a claim's value. The rest of the value can
-- change between the requests of one claim.
local function token_of(value)
  return string.match(value, '^%S*')
end

-- Appends WAITERS_FLAG to the lock's value (`held`), if its holder is an exclusive claim of this
-- library.
local function set_waiters_flag(name, held)
  if not held or not string.find(held, '^%x+%-%x+%-%x+%-%x+%-%x+ [^\t]*\t[^\t]*\t%d+$') then
    return
  end
  if redis.pcall('SET', name, held .. WAITERS_FLAG, 'KEEPTTL').err then
    -- Redis 5 has no KEEPTTL. Add 1 ms, because PTTL rounds down.
    local left = redis.call('PTTL', name)
    if left >= 0 then
      redis.pcall('SET', name, held .. WAITERS_FLAG, 'PX', left + 1)
    end
  end
end

