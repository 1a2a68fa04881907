-- Returns {id, state, time, record, payload} for the job whose JSON record is `text`. `time` is
-- when the job is due, when its lease expires, when it died, or when it became unsupported,
-- depending on `state`. The second result is the payload's size.
local function describe(id, text, max_payload_len)
  local record = cjson.decode(text)
  local state = 'delayed'
  local at = record.due
  if record.token then
    state = 'running'
    at = tonumber(redis.call('ZSCORE', RUNNING, id))
  elseif record.cause then
    state = 'dead'
    at = tonumber(redis.call('ZSCORE', DEAD, id))
  elseif record.unsupported then
    state = 'unsupported'
    at = redis.call('ZSCORE', UNSUPPORTED, id) / 1000
  elseif record.due <= now then
    state = 'due'
  elseif record.scheduled then
    state = 'scheduled'
  end
  local payload = max_payload_len ~= 0 and redis.call('HGET', PAYLOADS, id) or ''
  if max_payload_len and #payload > max_payload_len then
    payload = ''
  end
  return {id, state, at, text, payload}, #payload
end

