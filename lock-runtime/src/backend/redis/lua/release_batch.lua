-- Continues `shortcuts/release_batch.lua`, with its locals, and releases the locks that it has not
-- deleted. Returns the reply of `release` for each lock, or -1 if that has failed. The client then
-- repeats it alone, and gets the error.
local replies = {}
for i, value in ipairs(ARGV) do
  local reply = 1
  if kept[i] then
    local lock, queue, holders, next_gap = unpack(KEYS, keys_per_lock * (i - 1) + 1, keys_per_lock * i)
    reply = select(2, pcall(release, {lock, queue, holders, KEYS[#KEYS], next_gap}, {value, '0'}))
  end
  replies[i] = type(reply) == 'number' and reply or -1
end
return replies
