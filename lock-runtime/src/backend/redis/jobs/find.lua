-- Looks up a job. ARGV: id. Returns {state, time, record, payload}, or 1 (done), 2 (cancelled), 0
-- (unknown).
local id = ARGV[3]
local text = redis.call('HGET', CALLS, id)
if not text then
  return is_remembered('d:' .. id) and 1 or is_remembered('c:' .. id) and 2 or 0
end
local record = cjson.decode(text)
local state, at = 'delayed', record.due
if record.token then
  state, at = 'running', tonumber(redis.call('ZSCORE', RUNNING, id))
elseif record.cause then
  state, at = 'dead', tonumber(redis.call('ZSCORE', DEAD, id))
elseif record.unsupported then
  state, at = 'unsupported', redis.call('ZSCORE', UNSUPPORTED, id) / 1000
elseif record.due <= now then
  state = 'due'
end
return {state, at, text, redis.call('HGET', PAYLOADS, id) or ''}
