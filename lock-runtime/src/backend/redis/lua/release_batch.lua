-- Continues `shortcuts/release_batch.lua`, with its locals, and releases the locks that it has not
-- deleted. Returns the reply of `release` for each lock, or FAILED. The client then repeats the
-- release alone, and gets any error.
local FAILED = -1

local function release_at(index)
  local name, queue, holders, next_gap = unpack(KEYS, keys_per_lock * (index - 1) + 1, keys_per_lock * index)
  local stream = KEYS[#KEYS]
  return release(read_lock(name, queue, holders, stream), claim_of(ARGV[index]), 0, next_gap)
end

local replies = {}
for index = 1, #ARGV do
  if remaining[index] then
    local _, reply = pcall(release_at, index)
    replies[index] = type(reply) == 'number' and reply or FAILED
  else
    replies[index] = RELEASED
  end
end
return replies
