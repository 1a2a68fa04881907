-- Marks a lock as having a waiter, so that its release runs a script that notifies waiters. Returns
-- 0 if the lock is free, else 1.
local name = KEYS[1]

local held = redis.pcall('GET', name)
if type(held) == 'string' then
  mark(name, held)
end
return held and 1 or 0
