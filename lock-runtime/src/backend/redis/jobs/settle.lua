-- Records a job's result. `cause` says why the job is dead or unsupported.
local NOT_LEASED = 0
local SETTLED = 1
-- The job is dead, because it has no attempts left.
local EXHAUSTED = 2

local function settle(id, token, result, delay, cause, error)
  local record = read(id)

  if result == 'done' then
    if not record then
      return is_remembered('d:' .. id) and SETTLED or NOT_LEASED
    end
    -- See `JobResult::Done`.
    if record.token and record.token ~= token and not record.stalls then
      return NOT_LEASED
    end
  elseif not is_leased(record, token) then
    -- The job lease has already ended, and LEASES remembers how: `ended` is '=' followed by the
    -- result. If this request was resent, use `ended` to repeat the original reply.
    local ended = get(LEASES, token)
    if ended == '=exhausted' and result == 'retry' then
      return EXHAUSTED
    end
    if ended == '=expired' and result == 'postponed' and record and not record.cause then
      -- The expiry of the job lease was counted as a failed attempt. The worker now reports that
      -- the body never started, so undo that count.
      local refusal = begin()
      if refusal then
        return refusal
      end
      put(LEASES, token, '=ended')
      record.tried = math.max(record.tried - 1, 0)
      write(id, record)
    end
    return ended == '=' .. result and SETTLED or NOT_LEASED
  end

  local refusal = begin()
  if refusal then
    return refusal
  end
  unpark(id, record)
  if result == 'no_slot' then
    record.missed_slots = (record.missed_slots or 0) + 1
  else
    record.missed_slots = nil
  end
  local reply = SETTLED
  local has_due
  if result == 'done' then
    -- Finish the job even if another worker has leased it in the meantime.
    has_due = finish(id, record, 'd:', record.token == token and 'done' or 'ended')
  elseif result == 'dead' then
    record.tried = record.tried + 1
    has_due = dead_letter(id, record, cause, error, 'dead')
  elseif result == 'unsupported' then
    end_lease(id, record, 'unsupported')
    record.unsupported = cause
    record.error = error
    write(id, record)
    -- Each worker has a cursor into the list of unsupported jobs. Put this job after all jobs and
    -- cursors, even if the clock was set back, so that no worker skips it.
    local position = clock[1] * 1000000 + clock[2]
    for _, key in ipairs({UNSUPPORTED, WORKERS}) do
      local last = call('ZRANGE', key, -1, -1, 'WITHSCORES')[2]
      position = math.max(position, (last or 0) + 1)
    end
    put(UNSUPPORTED, id, position)
    notify()
  elseif result == 'handed_back' or result == 'no_slot' then
    end_lease(id, record, result)
    wait(id, record, true)
    has_due = true
  else
    local is_attempt = result == 'retry'
    if is_attempt then
      record.tried = record.tried + 1
    end
    if is_attempt and record.tried >= record.attempts then
      has_due = dead_letter(id, record, cause, error, 'exhausted')
      reply = EXHAUSTED
    else
      end_lease(id, record, result)
      keep_only_error_of_run(record)
      record.due = now + delay
      record.error = error or record.error
      wait(id, record, true)
      -- Each worker must learn the time of the retry.
      notify()
    end
  end
  if has_due then
    announce_due()
  end
  return reply
end

