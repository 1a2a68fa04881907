-- Enqueues a batch of jobs: all, or none. ARGV: the queue's size limit, the id of the batch's
-- representative, and then for each job its short fields, its group and its payload.
--
-- Returns {FULL, number of jobs}, or {STORED} followed by two ids for each call that is coalesced:
-- its own, and that of its job.
local FULL = 0
local STORED = 1

local limit = tonumber(ARGV[1])
local representative = ARGV[2]
local batch = {}
for i = 3, #ARGV, 3 do
  local id, delay, attempts, after, at, digest = string.match(ARGV[i], '^(%S+) (%d+) (%d+) (%d+) (%d+) (.*)')
  batch[#batch + 1] = {
    id = id,
    group = ARGV[i + 1],
    payload = ARGV[i + 2],
    delay = tonumber(delay),
    attempts = tonumber(attempts),
    -- The two fields of `DueTime`.
    after = tonumber(after),
    at = tonumber(at),
    digest = digest ~= '' and digest or nil,
  }
end

local function is_known(id)
  return redis.call('HGET', JOBS, id) or is_remembered('d:' .. id) or is_remembered('c:' .. id)
    or redis.call('HGET', LEASES, id)
end

local reply = {STORED}
if is_known(representative) then
  for _, job in ipairs(batch) do
    local shared = job.digest and redis.call('HGET', LEASES, job.id)
    if shared then
      table.insert(reply, job.id)
      table.insert(reply, string.sub(shared, 2))
    end
  end
  return reply
end

-- If no job is overdue, no group needs to be searched for one.
local has_overdue = redis.pcall('ZRANGEBYSCORE', SCHEDULED, '-inf', now, 'LIMIT', 0, 1)[1] ~= nil

-- Returns the id and the digest of the group's last job, unless an overdue one comes after it.
local function stored_last(group)
  if has_overdue and first_overdue(group) then
    return nil
  end
  local id = redis.call('HGET', GROUPS, group)
  return id and {id = id, digest = read(id).digest}
end

-- The arguments of the two HSET commands, and the jobs to add.
local payloads = {}
local markers = {}
local added = {}
local added_last = {}
for _, job in ipairs(batch) do
  local last = job.digest and (added_last[job.group] or stored_last(job.group))
  if last and last.digest == job.digest then
    table.insert(reply, job.id)
    table.insert(reply, last.id)
    -- Otherwise a late copy of this request would add a job, after those of later calls.
    table.insert(markers, job.id)
    table.insert(markers, '=' .. last.id)
  else
    added[#added + 1] = job
    added_last[job.group] = job
    payloads[#payloads + 1] = job.id
    payloads[#payloads + 1] = job.payload
  end
end

if #added > 0 then
  local count =
    redis.call('ZCARD', PENDING) + redis.call('ZCARD', RUNNING) + redis.call('ZCARD', UNSUPPORTED)
    + redis.call('ZCARD', SCHEDULED)
  if count + #added > limit then
    return {FULL, count}
  end
  -- Only the final HSET changes anything. The commands before it are no-ops that fail if the Redis
  -- user lacks a permission that the job scripts need. The first ZADD also fails if the server is
  -- out of memory.
  local denied = refused('ZADD', RUNNING, 'XX', 0, '') or begin() or refused('ZREM', RUNNING, '')
    or refused('ZRANGEBYSCORE', RUNNING, 1, 0) or refused('ZRANGE', RUNNING, 1, 0)
    or refused('ZCOUNT', RUNNING, 1, 0)
    or refused('HSET', PAYLOADS, unpack(payloads))
  if denied then
    return denied
  end
end
if #markers > 0 then
  local denied = refused('HSET', LEASES, unpack(markers))
  if denied then
    return denied
  end
  for i = 1, #markers, 2 do
    remember('t:' .. markers[i], ENDED_MEMORY)
  end
end

local leasable = 0
local admitted = 0

-- Moves the group's overdue jobs to its end. Returns false if some remain.
local function admit_overdue(group)
  local overdue = first_overdue(group)
  while overdue and admitted < MAX_ADMITTED do
    if admit(overdue) then
      leasable = leasable + 1
    end
    admitted = admitted + 1
    overdue = first_overdue(group)
  end
  return not overdue
end

local scheduled = {}
for index, job in ipairs(added) do
  local due = now
  if job.after > 0 then
    due = math.ceil(now_exactly) + job.after
  end
  local record = {
    group = job.group,
    stored = now,
    digest = job.digest,
    due = math.max(due, job.at),
    delay = job.delay,
    attempts = job.attempts,
    tried = 0,
  }
  -- If the group has still more overdue jobs, this one joins it after them.
  local is_behind_overdue = has_overdue and not admit_overdue(job.group)
  if record.due > now or is_behind_overdue then
    -- Storing a job takes longer than a microsecond, so the next batch gets later times.
    local enqueued_us = clock[1] * 1000000 + clock[2] + index - 1
    record.first_due = record.due
    record.scheduled = string.format('%014.0f-%.0f %s', record.due, enqueued_us, job.id)
    write(job.id, record)
    schedule(record)
    scheduled[record.scheduled] = true
  elseif append(job.id, record) then
    leasable = leasable + 1
  end
end
-- The workers sleep until the earliest time that they know.
if next(scheduled) and scheduled[redis.call('ZRANGE', SCHEDULED, 0, 0)[1]] then
  notify()
end
announce_all_due(leasable)
return reply
