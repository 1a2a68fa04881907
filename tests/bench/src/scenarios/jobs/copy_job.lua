-- Copies the earliest scheduled job. KEYS: the queue's `jobs`, `payloads` and `scheduled`. ARGV:
-- the numbers of the first and the last copy.
local original = string.match(redis.call('ZRANGE', KEYS[3], 0, 0)[1], ' (.*)')
local record = cjson.decode(redis.call('HGET', KEYS[1], original))
local payload, due = redis.call('HGET', KEYS[2], original), record.due
for number = tonumber(ARGV[1]), tonumber(ARGV[2]) do
  local id = string.format('%08x-0000-4000-8000-000000000000', number)
  record.group, record.due, record.first_due = 'timed:' .. number, due + number, due + number
  redis.call('HSET', KEYS[1], id, cjson.encode(record))
  redis.call('HSET', KEYS[2], id, payload)
  redis.call('ZADD', KEYS[3], record.due, record.scheduled .. ' ' .. id)
end
