-- Leases due jobs to a worker. ARGV:
--   1      job lease duration
--   2      maximum retry delay
--   3      owner label
--   4      attempts allowed if a job's worker dies, even if the job's own limit is lower
--   5      worker id
--   6      position of the last unsupported job that the worker has checked
--   7      number of unsupported jobs to return
--   8      how long a job may stay unsupported before it becomes a dead letter
--   9      prefix for the error text of such a dead letter
--   10     how many times a job's lease may expire without using an attempt
--   11     1 if the worker can be woken
--   12     number of jobs that other workers marked unsupported but this worker can run
--   13...  the ids of those jobs, then one lease token for each job that may be leased
--
-- Returns {leased, dead, unsupported, ms until the next job may be ready or -1}. After a
-- repair (repair.lua), a fifth value counts the lost jobs. The lists contain:
--   leased       {id, token, group, payload, tried, attempts, delay, age, stalls, missed slots,
--                1 if it has a digest}
--   dead         {id, group, payload}
--   unsupported  {id, position, payload}
local lease, max_delay, worker = tonumber(ARGV[1]), tonumber(ARGV[2]), ARGV[3]
local min_attempts = tonumber(ARGV[4])
local worker_id, last_checked, check_limit = ARGV[5], ARGV[6], tonumber(ARGV[7])
local max_unsupported, error_prefix = tonumber(ARGV[8]), ARGV[9]
local max_stalls, listens = tonumber(ARGV[10]), ARGV[11] == '1'
local STALLS_OF_SUSPECT = 2
local SUPPORTED = 13
local TOKENS = SUPPORTED + tonumber(ARGV[12])
local refusal = begin()
if refusal then
  return refusal
end

local overdue = redis.call('ZRANGEBYSCORE', SCHEDULED, '-inf', now, 'LIMIT', 0, MAX_ADMITTED)
for _, member in ipairs(overdue) do
  admit(member)
end

local dead = {}
local function report_dead(id, record)
  dead[#dead + 1] = {id, record.group, redis.call('HGET', PAYLOADS, id) or ''}
end

-- End at most 32 expired job leases per call, because the script blocks the server.
for _, id in ipairs(redis.call('ZRANGEBYSCORE', RUNNING, '-inf', now, 'LIMIT', 0, 32)) do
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
local function add_leased(id, record)
  redis.call('ZADD', RUNNING, now + lease, id)
  local payload = redis.call('HGET', PAYLOADS, id) or ''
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
for i = TOKENS, #ARGV do
  local id = redis.call('HGET', LEASES, ARGV[i])
  if not id then
    free_tokens[#free_tokens + 1] = ARGV[i]
  elseif string.sub(id, 1, 1) ~= '=' then
    add_leased(id, read(id))
  end
end
local used = 0
local function lease_job(id)
  local record = read(id)
  used = used + 1
  begin_lease(id, record, {token = free_tokens[used], worker = worker, lease = lease})
  write(id, record)
  add_leased(id, record)
end
for i = SUPPORTED, TOKENS - 1 do
  if used < #free_tokens and bytes < MAX_REPLY_BYTES
    and redis.call('ZREM', UNSUPPORTED, ARGV[i]) == 1
  then
    lease_job(ARGV[i])
  end
end
for _, id in ipairs(redis.call('ZRANGEBYSCORE', HEADS, '-inf', now, 'LIMIT', 0,
  #free_tokens - used))
do
  if bytes >= MAX_REPLY_BYTES then
    break
  end
  lease_job(id)
end

-- A job that stays unsupported for too long becomes a dead letter, but only after every worker that
-- was seen in that time has checked whether it can run the job. Otherwise the job could die just
-- because the one worker that can run it was busy, or restarting.
local unsupported = {}
local oldest = redis.call('ZRANGE', UNSUPPORTED, 0, 0, 'WITHSCORES')[2]
if oldest then
  -- Record that this worker is alive (`remember`), and which jobs it has checked (ZADD). Call
  -- `remember` first: it also removes expired workers from WORKERS, so it could delete the entry
  -- that ZADD has just added.
  remember('w:' .. worker_id, max_unsupported)
  redis.call('ZADD', WORKERS, last_checked, worker_id)
  local over = (now_exactly - max_unsupported) * 1000
  if tonumber(oldest) <= over then
    local last = redis.call('ZRANGE', WORKERS, 0, 0, 'WITHSCORES')
    while not is_remembered('w:' .. last[1]) do
      redis.call('ZREM', WORKERS, last[1])
      last = redis.call('ZRANGE', WORKERS, 0, 0, 'WITHSCORES')
    end
    over = string.format('%.0f', math.min(over, tonumber(last[2])))
    for _, id in ipairs(redis.call('ZRANGEBYSCORE', UNSUPPORTED, '-inf', over, 'LIMIT', 0, 32)) do
      local record = read(id)
      dead_letter(id, record, record.unsupported, error_prefix .. record.error)
      report_dead(id, record)
    end
  end
  local unchecked = redis.call(
    'ZRANGEBYSCORE', UNSUPPORTED, '(' .. last_checked, '+inf', 'WITHSCORES', 'LIMIT', 0, check_limit
  )
  for i = 1, #unchecked, 2 do
    local payload = redis.call('HGET', PAYLOADS, unchecked[i]) or ''
    unsupported[#unsupported + 1] = {unchecked[i], tonumber(unchecked[i + 1]), payload}
    bytes = bytes + #payload
    if bytes >= MAX_REPLY_BYTES then
      break
    end
  end
end

local next_in = -1
for _, key in ipairs({HEADS, RUNNING, SCHEDULED}) do
  local earliest = redis.call('ZRANGE', key, 0, 0, 'WITHSCORES')[2]
  if earliest then
    local ms = math.max(0, tonumber(earliest) - now)
    if next_in < 0 or ms < next_in then
      next_in = ms
    end
  end
end
if listens and used < #free_tokens then
  redis.call('ZADD', IDLE, 'NX', now, worker_id)
else
  redis.call('ZREM', IDLE, worker_id)
end
if next_in == 0 then
  wake_worker()
end
local lost = tonumber(redis.call('HGET', LEASES, LOST))
if lost then
  redis.call('HDEL', LEASES, LOST)
end
return {leased, dead, unsupported, next_in, lost}
