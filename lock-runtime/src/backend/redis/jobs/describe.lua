-- Returns {id, state, time, record, payload} for the job whose JSON record is `text`. `time` is
-- when the job is due, when its lease expires, when it died, or when it became unsupported,
-- depending on `state`.
local function describe(id, text)
  local record = cjson.decode(text)
  local state, at = record.scheduled and 'scheduled' or 'delayed', record.due
  if record.token then
    state, at = 'running', tonumber(redis.call('ZSCORE', RUNNING, id))
  elseif record.cause then
    state, at = 'dead', tonumber(redis.call('ZSCORE', DEAD, id))
  elseif record.unsupported then
    state, at = 'unsupported', redis.call('ZSCORE', UNSUPPORTED, id) / 1000
  elseif record.due <= now then
    state = 'due'
  end
  return {id, state, at, text, redis.call('HGET', PAYLOADS, id) or ''}
end

