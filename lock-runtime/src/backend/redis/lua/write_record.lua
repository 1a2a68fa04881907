-- Replaces a periodic job's record, unless the stored record has a larger number.
local record = KEYS[1]
local number, text, retention_ms = ARGV[1], ARGV[2], ARGV[3]

local last = string.match(redis.call('GET', record) or '', '^%d+')
if last and tonumber(last) > tonumber(number) then
  return 0
end
local time = redis.call('TIME')
local now_ms = string.format('%.0f', time[1] * 1000 + math.floor(time[2] / 1000))
redis.call('SET', record, table.concat({number, now_ms, text}, ' '), 'PX', retention_ms)
return 1
