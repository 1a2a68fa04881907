-- Returns {the server's time in ms since 1970, the periodic job's record or ''}.
local record = KEYS[1]

local time = redis.call('TIME')
return {time[1] * 1000 + math.floor(time[2] / 1000), redis.call('GET', record) or ''}
