-- Appends the waiter's mark to a lock's value, so that the holder releases it with a script, which
-- publishes the release. Returns 0 if the lock is free, else 1.
local name = KEYS[1]

local held = redis.pcall('GET', name)
if type(held) == 'string' then
  wait_queues('', 0).mark({name = name}, held)
end
return held and 1 or 0
