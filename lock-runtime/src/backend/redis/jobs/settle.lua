-- Records a job's result. ARGV: id, token, 1 to notify the workers, result, delay, 1 if the job
-- waits for its lock, the cause of a death or of an unsupported job, error (optional).
-- Returns 1 (settled), 2 (dead, no attempts left) or 0 (not leased).
local id, token, must_notify, result = ARGV[1], ARGV[2], ARGV[3] == '1', ARGV[4]
local cause, error = ARGV[7], ARGV[8]
local record = read(id)

if result == 'done' then
  if not record then
    return is_remembered('d:' .. id) and 1 or 0
  end
elseif not record or record.token ~= token then
  -- The job lease has already ended, and LEASES remembers how: `ended` is '=' followed by the
  -- result. If this request was resent, use `ended` to repeat the original reply.
  local ended = redis.call('HGET', LEASES, token)
  if ended == '=exhausted' and result == 'retry' then
    return 2
  end
  if ended == '=expired' and result == 'postponed' and record and not record.cause then
    -- The expiry of the job lease was counted as a failed attempt. The worker now reports that the
    -- body never started, so undo that count.
    local refusal = begin()
    if refusal then
      return refusal
    end
    redis.call('HSET', LEASES, token, '=ended')
    record.tried = math.max(record.tried - 1, 0)
    write(id, record)
  end
  return ended == '=' .. result and 1 or 0
end

local refusal = begin()
if refusal then
  return refusal
end
local reply = 1
local has_due
if result == 'done' then
  -- Finish the job even if another worker has leased it in the meantime.
  has_due = finish(id, record, 'd:', record.token == token and 'done' or 'ended')
elseif result == 'dead' then
  record.tried = record.tried + 1
  has_due = dead_letter(id, record, cause, error, 'dead')
elseif result == 'unsupported' then
  end_lease(id, record, 'unsupported')
  record.unsupported, record.error = cause, error
  write(id, record)
  -- Each worker has a cursor into the list of unsupported jobs. Put this job after all jobs and
  -- cursors, even if the clock was set back, so that no worker skips it.
  local position = clock[1] * 1000000 + clock[2]
  for _, key in ipairs({UNSUPPORTED, WORKERS}) do
    local last = redis.call('ZRANGE', key, -1, -1, 'WITHSCORES')[2]
    position = math.max(position, (last or 0) + 1)
  end
  redis.call('ZADD', UNSUPPORTED, position, id)
  has_due = true
elseif result == 'handed_back' then
  end_lease(id, record, 'handed_back')
  wait(id, record, true)
  has_due = true
else
  local is_attempt = result == 'retry'
  record.tried = record.tried + (is_attempt and 1 or 0)
  if is_attempt and record.tried >= record.attempts then
    has_due = dead_letter(id, record, cause, error, 'exhausted')
    reply = 2
  else
    end_lease(id, record, result)
    record.due, record.for_lock = now + tonumber(ARGV[5]), tonumber(ARGV[6])
    record.error = error or (record.tried > 0 or record.stalls) and record.error or nil
    wait(id, record, true)
    has_due = true
  end
end
if has_due and must_notify then
  notify()
end
return reply
