-- Deletes each of at most 32 keys if it has its value, for servers without such a command.
-- Returns a number with a bit for each key that was deleted; the lowest one is that of the first key.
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
