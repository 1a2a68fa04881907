-- Enqueues batches of jobs; of each, all or none. A call has the queue's size limit, the id of the
-- batch's representative, and then for each job its short fields, its group and its payload.
--
-- Its reply is {FULL, number of jobs}, or {STORED} followed by two ids for each job that is
-- coalesced: its own, and that of the stored job.
local FULL = 0
local STORED = 1

-- If no job is overdue, no group needs to be searched for one.
local has_overdue = redis.pcall('ZRANGEBYSCORE', SCHEDULED, '-inf', now, 'LIMIT', '0', '1')[1] ~= nil
-- Storing a job takes longer than a microsecond, so the next script gets later times.
local enqueued_us = clock[1] * 1000000 + clock[2]
-- The number of jobs that are not dead, once it is known.
local count
local has_stored = false
local leasable = 0
local admitted = 0
-- The members that this script has added to SCHEDULED.
local scheduled = {}

local function read_batch(arguments)
  local batch = {}
  for i = 3, #arguments, 3 do
    local id, delay, attempts, after, at, digest =
      string.match(arguments[i], '^(%S+) (%d+) (%d+) (%d+) (%d+) (.*)')
    batch[#batch + 1] = {
      id = id,
      group = arguments[i + 1],
      payload = arguments[i + 2],
      delay = tonumber(delay),
      attempts = tonumber(attempts),
      -- The two fields of `DueTime`.
      after = tonumber(after),
      at = tonumber(at),
      digest = digest ~= '' and digest or nil,
    }
  end
  return batch
end

local function is_known(id)
  return get(JOBS, id) or is_remembered('d:' .. id) or is_remembered('c:' .. id)
    or get(LEASES, id)
end

-- Returns the reply that an earlier copy of the call has got.
local function repeated_reply(batch)
  local reply = {STORED}
  for _, job in ipairs(batch) do
    local shared = job.digest and get(LEASES, job.id)
    if shared then
      table.insert(reply, job.id)
      table.insert(reply, string.sub(shared, 2))
    end
  end
  return reply
end

-- Returns the id and the digest of the group's last job, unless an overdue one comes after it.
local function stored_last(group)
  if has_overdue and first_overdue(group) then
    return nil
  end
  local id = get(GROUPS, group)
  return id and {id = id, digest = read(id).digest}
end

-- Stores a job's payload. Returns an error if the server takes no jobs.
local function store_payload(job)
  if has_stored then
    return put(PAYLOADS, job.id, job.payload)
  end
  -- Only the final HSET changes anything. The commands before it are no-ops that fail if the Redis
  -- user lacks a permission that the job scripts need. The first ZADD also fails if the server is
  -- out of memory.
  local denied = refused('ZADD', RUNNING, 'XX', '0', '') or begin() or refused('ZREM', RUNNING, '')
    or refused('ZRANGEBYSCORE', RUNNING, '1', '0') or refused('ZRANGE', RUNNING, '1', '0')
    or refused('ZCOUNT', RUNNING, '1', '0') or refused('HSET', PAYLOADS, job.id, job.payload)
  has_stored = not denied
  return denied
end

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

local function store_record(job)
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
    record.first_due = record.due
    record.scheduled = string.format('%014.0f-%.0f %s', record.due, enqueued_us, job.id)
    enqueued_us = enqueued_us + 1
    write(job.id, record)
    schedule(record)
    scheduled[record.scheduled] = true
  elseif append(job.id, record) then
    leasable = leasable + 1
  end
end

local function enqueue(arguments)
  local limit = tonumber(arguments[1])
  local representative = arguments[2]
  local batch = read_batch(arguments)
  if is_known(representative) then
    return repeated_reply(batch)
  end

  local reply = {STORED}
  -- The arguments of an HSET.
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
    end
  end

  if #added > 0 then
    count = count or call('ZCARD', PENDING) + call('ZCARD', RUNNING) + call('ZCARD', UNSUPPORTED)
      + call('ZCARD', SCHEDULED)
    if count + #added > limit then
      return {FULL, count}
    end
    for _, job in ipairs(added) do
      local denied = store_payload(job)
      if denied then
        return denied
      end
    end
    count = count + #added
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
  for _, job in ipairs(added) do
    store_record(job)
  end
  return reply
end

local replies = together(read_calls(), enqueue)
-- The workers sleep until the earliest time that they know.
if next(scheduled) and scheduled[redis.call('ZRANGE', SCHEDULED, 0, 0)[1]] then
  notify()
end
announce_all_due(leasable)
return replies
