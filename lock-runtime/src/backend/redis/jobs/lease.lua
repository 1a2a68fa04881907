-- Leases due jobs to a worker.
--
-- Returns {leased, dead, unsupported, ms until the next job may be ready or -1, 1 if a job was too
-- large}. The lists contain:
--   leased       {id, token, group, payload, tried, attempts, delay, age, stalls, missed slots,
--                1 if it has a digest}
--   dead         {id, group, payload}
--   unsupported  {id, position, payload}
local STALLS_OF_SUSPECT = 2
-- How many expired entries a poll without a job deletes, and the ms until it goes on.
local MAX_FORGOTTEN = 500
local FORGET_INTERVAL = 100

local function poll(arguments)
  local lease = tonumber(arguments[2])
  local max_delay = tonumber(arguments[3])
  -- The owner label.
  local worker = arguments[4]
  -- The attempts that a job gets if its worker dies, even if its own limit is lower.
  local min_attempts = tonumber(arguments[5])
  local worker_id = arguments[6]
  -- The position of the last unsupported job that the worker has checked, and how many to return.
  local last_checked = arguments[7]
  local check_limit = tonumber(arguments[8])
  -- How long a job may stay unsupported before it becomes a dead letter, and the start of its
  -- error.
  local max_unsupported = tonumber(arguments[9])
  local error_prefix = arguments[10]
  -- How many times a job's lease may expire without using an attempt.
  local max_stalls = tonumber(arguments[11])
  -- True if the worker can be woken.
  local listens = arguments[12] == '1'
  -- The reply has no further job after this many bytes of payloads. A small one never exceeds them.
  local max_bytes = tonumber(arguments[13])
  local is_small = arguments[14] == '1'
  -- The ids of jobs that other workers have marked as unsupported, but this one can run.
  local supported = {unpack(arguments, 16, 15 + tonumber(arguments[15]))}
  -- One for each job that may be leased.
  local tokens = {unpack(arguments, 16 + #supported)}

  local refusal = begin()
  if refusal then
    return refusal
  end

  local overdue = call('ZRANGEBYSCORE', SCHEDULED, '-inf', now, 'LIMIT', '0', MAX_ADMITTED)
  local leasable = 0
  for _, member in ipairs(overdue) do
    if admit(member) then
      leasable = leasable + 1
    end
  end

  -- Moves the earliest overdue job of some groups: of the one whose job became due last, and of the
  -- first ones in SCHEDULED_GROUPS. This passes a group in one step, however many jobs it has.
  local function admit_past_long_groups()
    local rank = call('ZCOUNT', SCHEDULED, '-inf', now) - 1
    if rank < 0 then
      return
    end
    local latest = read(id_of(call('ZRANGE', SCHEDULED, rank, rank)[1]))
    admit(first_overdue(latest.group))
    local from = '-inf'
    for _ = 1, MAX_ADMITTED do
      local member, hash =
        unpack(redis.call('ZRANGEBYSCORE', SCHEDULED_GROUPS, from, '+inf', 'WITHSCORES', 'LIMIT', '0', 1))
      if not member then
        return
      end
      if is_overdue(member) then
        admit(member)
      end
      from = '(' .. hash
    end
  end
  -- Otherwise the jobs of other groups would wait until all of a long group have been moved.
  if #overdue == MAX_ADMITTED and leasable < #tokens then
    admit_past_long_groups()
  end

  local dead = {}
  local dead_bytes = 0
  -- The payload only names the function in a log, so it is left out of a reply that is full.
  local function report_dead(id, record)
    local payload = dead_bytes < max_bytes and get(PAYLOADS, id) or ''
    dead_bytes = dead_bytes + #payload
    dead[#dead + 1] = {id, record.group, payload}
  end

  -- End at most 32 expired job leases per call, because the script blocks the server.
  for _, id in ipairs(call('ZRANGEBYSCORE', RUNNING, '-inf', now, 'LIMIT', '0', '32')) do
    local record = read(id)
    record.error =
      'the worker stopped without a result: it was killed, or had no connection for longer than its `job_ttl` ('
      .. record.worker .. ')'
    local uses_attempt = record.started and (record.stalls or 0) >= STALLS_OF_SUSPECT
    if uses_attempt then
      record.due = now + math.min(record.delay * 2 ^ math.min(record.tried, 40),
        math.max(record.delay, max_delay))
      record.tried = record.tried + 1
    else
      record.stalls = (record.stalls or 0) + 1
    end
    if record.tried >= math.max(record.attempts, min_attempts)
      or (record.stalls or 0) >= max_stalls
    then
      dead_letter(id, record, 'exhausted', record.error, 'ended')
      report_dead(id, record)
    else
      end_lease(id, record, uses_attempt and 'expired' or 'ended')
      wait(id, record, true)
    end
  end

  local leased = {}
  local bytes = 0
  local has_skipped_large_job = false
  -- Returns the payload of a job, unless the reply has no room for it.
  local function payload_that_fits(id)
    if bytes >= max_bytes or has_skipped_large_job then
      return nil
    end
    local payload = get(PAYLOADS, id) or ''
    if is_small and bytes + #payload > max_bytes then
      has_skipped_large_job = true
      return nil
    end
    return payload
  end
  local function add_leased(id, record, payload)
    put(RUNNING, id, now + lease)
    bytes = bytes + #payload
    leased[#leased + 1] = {
      id, record.token, record.group, payload, record.tried, record.attempts, record.delay,
      math.max(0, now - (record.first_due or record.stored)), record.stalls or 0,
      record.missed_slots or 0, record.digest and 1 or 0,
    }
  end

  -- Collect the unused lease tokens in `free_tokens`: only they may lease new jobs. A token is
  -- already in LEASES if the worker is resending this request after a lost reply. In that case,
  -- return the token's job again, unless the value starts with '=', which means that the job lease
  -- has ended.
  local free_tokens = {}
  for _, token in ipairs(tokens) do
    local id = get(LEASES, token)
    if not id then
      free_tokens[#free_tokens + 1] = token
    elseif string.sub(id, 1, 1) ~= '=' then
      add_leased(id, read(id), get(PAYLOADS, id) or '')
    end
  end
  local used = 0
  local function lease_job(id, payload)
    local record = read(id)
    used = used + 1
    begin_lease(id, record, {token = free_tokens[used], worker = worker, lease = lease})
    write(id, record)
    add_leased(id, record, payload)
  end
  for _, id in ipairs(supported) do
    local payload = used < #free_tokens and payload_that_fits(id)
    if payload and call('ZREM', UNSUPPORTED, id) == 1 then
      lease_job(id, payload)
    end
  end
  for _, id in ipairs(call('ZRANGEBYSCORE', HEADS, '-inf', now, 'LIMIT', '0',
    #free_tokens - used))
  do
    local payload = payload_that_fits(id)
    if not payload then
      break
    end
    lease_job(id, payload)
  end

  -- A job that stays unsupported for too long becomes a dead letter, but only after every worker
  -- that was seen in that time has checked whether it can run the job. Otherwise the job could die
  -- just because the one worker that can run it was busy, or restarting.
  local unsupported = {}
  local oldest = call('ZRANGE', UNSUPPORTED, '0', '0', 'WITHSCORES')[2]
  if oldest then
    -- Record that this worker is alive (`remember`), and which jobs it has checked (ZADD). Call
    -- `remember` first: it also removes expired workers from WORKERS, so it could delete the entry
    -- that ZADD has just added.
    remember('w:' .. worker_id, max_unsupported)
    put(WORKERS, worker_id, last_checked)
    local over = (now_exactly - max_unsupported) * 1000
    if tonumber(oldest) <= over then
      local slowest, checked = unpack(call('ZRANGE', WORKERS, '0', '0', 'WITHSCORES'))
      while not is_remembered('w:' .. slowest) do
        put(WORKERS, slowest, false)
        slowest, checked = unpack(call('ZRANGE', WORKERS, '0', '0', 'WITHSCORES'))
      end
      over = string.format('%.0f', math.min(over, tonumber(checked)))
      for _, id in ipairs(call('ZRANGEBYSCORE', UNSUPPORTED, '-inf', over, 'LIMIT', '0', '32')) do
        local record = read(id)
        dead_letter(id, record, record.unsupported, error_prefix .. record.error)
        report_dead(id, record)
      end
    end
    local unchecked = call(
      'ZRANGEBYSCORE', UNSUPPORTED, '(' .. last_checked, '+inf', 'WITHSCORES', 'LIMIT', '0', check_limit
    )
    for i = 1, #unchecked, 2 do
      local payload = payload_that_fits(unchecked[i])
      if not payload then
        break
      end
      unsupported[#unsupported + 1] = {unchecked[i], tonumber(unchecked[i + 1]), payload}
      bytes = bytes + #payload
    end
  end

  local next_in = -1
  -- While no job ends, nothing else deletes what is remembered of the earlier ones.
  if #leased == 0 and forget_expired(MAX_FORGOTTEN) then
    next_in = FORGET_INTERVAL
  end
  for _, key in ipairs({HEADS, RUNNING, SCHEDULED}) do
    local earliest = call('ZRANGE', key, '0', '0', 'WITHSCORES')[2]
    if earliest then
      local ms = math.max(0, tonumber(earliest) - now)
      if next_in < 0 or ms < next_in then
        next_in = ms
      end
    end
  end
  if listens and used < #free_tokens then
    call('ZADD', IDLE, 'NX', now, worker_id)
    may_have_idle = true
  else
    put(IDLE, worker_id, false)
  end
  if next_in == 0 then
    wake_worker()
  end
  return {leased, dead, unsupported, next_in, has_skipped_large_job and 1 or 0}
end

