-- Records a success of a periodic job, unless the same or a later tick is already recorded.
local record = KEYS[1]
local tick_ms, period_ms, owner, retention_ms = ARGV[1], ARGV[2], ARGV[3], ARGV[4]

local last_ms = string.match(redis.call('GET', record) or '', '^%d+')
if last_ms and tonumber(last_ms) >= tonumber(tick_ms) then
  return 0
end
local time = redis.call('TIME')
local now_ms = string.format('%.0f', time[1] * 1000 + math.floor(time[2] / 1000))
redis.call('SET', record, table.concat({tick_ms, now_ms, period_ms, owner}, ' '), 'PX',
  retention_ms)
return 1
