-- Replaces a record, unless the stored record has a larger number. If there is a
-- `channel`, announces the write there.
local record = KEYS[1]
local number = ARGV[1]
local text = ARGV[2]
local retention_ms = ARGV[3]
local channel = ARGV[4]

local last = string.match(redis.call('GET', record) or '', '^%d+')
if last and tonumber(last) > tonumber(number) then
  return 0
end
local time = redis.call('TIME')
local now_ms = string.format('%.0f', time[1] * 1000 + math.floor(time[2] / 1000))
redis.call('SET', record, table.concat({number, now_ms, text}, ' '), 'PX', retention_ms)
if channel then
  redis.pcall('PUBLISH', channel, '')
end
return 1
