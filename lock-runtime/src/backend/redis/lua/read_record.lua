-- Returns {the server's time in milliseconds since 1970, a record of a periodic job or ''}.
local record = KEYS[1]

local time = redis.call('TIME')
return {time[1] * 1000 + math.floor(time[2] / 1000), redis.call('GET', record) or ''}
