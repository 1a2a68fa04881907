-- Repairs the next batch of entries after Redis has evicted a key.
local client = ARGV[1]

return repair(client)
