-- Copies the first scheduled job once for each number from ARGV[1] to ARGV[2]. Each copy has its own
-- key and time.
local JOBS, PAYLOADS, SCHEDULED, SCHEDULED_GROUPS = unpack(KEYS)
local enqueued, original = string.match(redis.call('ZRANGE', SCHEDULED, 0, 0)[1], '%-(%d+) (.+)')
local record = cjson.decode(redis.call('HGET', JOBS, original))
local payload, due = redis.call('HGET', PAYLOADS, original), record.due
for number = tonumber(ARGV[1]), tonumber(ARGV[2]) do
  record.group = 'timed:' .. number
  local hash = redis.sha1hex(record.group)
  local id = string.sub(hash, 1, 32)
  record.due, record.first_due = due + number, due + number
  record.scheduled = string.format('%014.0f-%s %s', record.due, enqueued, id)
  redis.call('HSET', JOBS, id, cjson.encode(record))
  redis.call('HSET', PAYLOADS, id, payload)
  redis.call('ZADD', SCHEDULED, record.due, record.scheduled)
  redis.call('ZADD', SCHEDULED_GROUPS, tonumber(string.sub(hash, 1, 13), 16), record.scheduled)
end
