-- Deletes each `KEYS[i]` whose value equals `ARGV[i]`, for up to 32 keys. This script is for
-- servers that have no conditional delete command. Returns a bit mask of the deleted keys, whose
-- lowest bit stands for the first key.
local keys, values = KEYS, ARGV

local deleted, bits = {}, 0
for i = 1, #keys do
  if redis.pcall('GET', keys[i]) == values[i] then
    deleted[#deleted + 1], bits = keys[i], bits + 2 ^ (i - 1)
  end
end
if bits > 0 then
  redis.call('DEL', unpack(deleted))
end
return bits
