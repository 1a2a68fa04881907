-- Releases exclusive locks that probably have no waiters.
--
-- KEYS: for each lock, the lock, its wait queue, its holder set, and perhaps the time of its next
-- gap. Then the fencing token stream. ARGV: the value of each lock.
local keys_per_lock = (#KEYS - 1) / #ARGV
local deleted = {}
local remaining = {}
for i, value in ipairs(ARGV) do
  local lock = KEYS[keys_per_lock * (i - 1) + 1]
  -- The waiters flag makes the values differ.
  if redis.pcall('GET', lock) == value then
    deleted[#deleted + 1] = lock
  else
    remaining[i] = true
  end
end
if deleted[1] then
  redis.call('DEL', unpack(deleted))
end
if not next(remaining) then
  return 1
end

