-- Releases exclusive locks that probably have no waiters.
--
-- KEYS: for each lock, the lock, its wait queue, its holder set, and perhaps the time of its next
-- gap. Then the fencing token stream. ARGV: the value of each lock.
local keys_per_lock, deleted, kept = (#KEYS - 1) / #ARGV, {}, {}
for i, value in ipairs(ARGV) do
  local lock = KEYS[keys_per_lock * (i - 1) + 1]
  -- The waiters flag makes the values differ.
  if redis.pcall('GET', lock) == value then
    deleted[#deleted + 1] = lock
  else
    kept[i] = true
  end
end
if deleted[1] then
  redis.call('DEL', unpack(deleted))
end
if not next(kept) then
  return 1
end

