-- Repairs the job queue after an eviction. With `maxmemory-policy allkeys-*`, the server can evict
-- individual keys of the queue. The job records contain everything needed to rebuild the index
-- keys. A job that lost its record or its payload becomes a dead letter.
--
-- A script blocks the server, so each step visits only STEP entries. The operation that detects the
-- damage runs the first step. After that, only one client runs steps: if all clients did, lock
-- requests would be blocked for seconds.
local STEP = 1000
-- Another client takes over if the repairing client runs no step for this many ms.
local TAKEOVER = 1000

-- A field of the LEASES hash: the number of jobs lost to eviction. `lease.lua` reports it to a
-- worker and resets it.
local LOST = 'lost'
-- A field of the LEASES hash: the progress of a repair.
local PROGRESS = 'repair'

-- Returns the key's size, or false if the permission is missing or the key has another type.
local function size(command, key)
  local reply = redis.pcall(command, key)
  return type(reply) == 'number' and reply
end

local function is_damaged()
  local jobs = size('HLEN', JOBS)
  local payloads = size('HLEN', PAYLOADS)
  local groups = size('HLEN', GROUPS)
  local nexts = size('HLEN', NEXTS)
  local pending = size('ZCARD', PENDING)
  local heads = size('ZCARD', HEADS)
  local running = size('ZCARD', RUNNING)
  local unsupported = size('ZCARD', UNSUPPORTED)
  local dead = size('ZCARD', DEAD)
  local scheduled = size('ZCARD', SCHEDULED)
  if not (jobs and payloads and groups and nexts and pending and heads and running and unsupported
    and dead and scheduled)
  then
    return false
  end
  local unfinished = pending + running + unsupported
  return jobs ~= payloads or jobs ~= unfinished + dead + scheduled
    or groups ~= heads + running + unsupported
    or nexts ~= unfinished - groups or (running > 0 and size('HLEN', LEASES) == 0)
    or scheduled ~= (size('ZCARD', SCHEDULED_GROUPS) or scheduled)
end

-- Returns the total number of entries in all keys. Nothing else writes during a repair, so if the
-- total changes between two steps, another key was evicted and the repair must restart.
local function total_size()
  local total = 0
  for _, key in ipairs(KEYS) do
    total = total + (size('HLEN', key) or size('ZCARD', key) or 0)
  end
  return total
end

-- Returns the phases of a repair. Each phase scans a hash or sorted set, and calls `visit` for
-- every entry. `visit` must be idempotent. If it returns a list, it is called again with those
-- arguments.
local function phases(progress)
  -- Returns a job's record. If the record was evicted, creates a dead letter in its place. The dead
  -- letter is small, to avoid more evictions.
  local function record_of(id)
    local record = read(id)
    if not record then
      record = {
        group = '', stored = now, due = now, delay = 1000, attempts = 1, tried = 0,
        cause = 'unreadable',
        error = 'Redis has evicted its record',
      }
      write(id, record)
      redis.call('ZREM', PENDING, id)
      redis.call('ZREM', RUNNING, id)
      redis.call('ZREM', UNSUPPORTED, id)
      redis.call('ZADD', DEAD, 'NX', progress.began, id)
      notify_end(id)
      progress.lost = progress.lost + 1
    end
    return record
  end
  local function bury(member)
    record_of(id_of(member))
  end

  local function bury_neighbours(id, after)
    bury(id)
    local record = record_of(after)
    if record.cause then
      record.previous = id
      write(after, record)
    end
  end

  -- If the job `id` was evicted, adds it to the dead letters, and returns the arguments for
  -- visiting the previous job in `group`. The visits thus go from the group's last job towards its
  -- first, and `behind` counts the steps. The time of death is backdated by `behind` microseconds,
  -- so that the dead letters are retried in their original order.
  local function bury_group(group, id, behind)
    local record = record_of(id)
    if record.cause then
      local previous = record.previous
      behind = behind or 0
      record.group = group
      record.previous = nil
      add_dead(id, record, progress.began - behind / 1000)
      return previous and {group, previous, behind + 1}
    end
  end

  -- Deletes the LEASES field `token` if it is orphaned, for example because its job was evicted.
  -- Keeps the repair's own fields (LOST and PROGRESS), the tokens of recently ended leases, and the
  -- current token of the job `id`.
  local function check_lease(token, id)
    local is_valid = token == LOST or token == PROGRESS or is_remembered('t:' .. token)
      or (read(id) or {}).token == token
    if not is_valid then
      redis.call('HDEL', LEASES, token)
    end
  end

  local function index(id)
    local record = read(id)
    if record.cause then
      redis.call('ZADD', DEAD, 'NX', record.died or now_exactly, id)
      return
    end
    if record.scheduled then
      schedule(record)
      return
    end
    local before = record.previous and read(record.previous)
    if not before or before.cause then
      record.previous = nil
    else
      redis.call('HSET', NEXTS, record.previous, id)
    end
    if record.token then
      redis.call('ZADD', RUNNING, 'NX', now + record.lease, id)
      redis.call('HSET', LEASES, record.token, id)
    elseif not redis.call('ZSCORE', UNSUPPORTED, id) then
      record.unsupported = nil
      wait(id, record, not record.previous)
    end
  end

  local function index_last(id)
    local record = not redis.call('HGET', NEXTS, id) and read(id)
    if record and not record.cause and not record.scheduled then
      redis.call('HSET', GROUPS, record.group, id)
    end
  end

  local function bury_without_payload(id)
    if not redis.call('HGET', PAYLOADS, id) then
      redis.call('HSET', PAYLOADS, id, '')
      local record = read(id)
      if not record.cause then
        dead_letter(id, record, 'unreadable',
          'the Redis server has evicted the arguments of this job', 'ended')
        progress.lost = progress.lost + 1
      end
    end
  end

  -- Restarts the job lease, because workers could not extend it during the repair.
  local function extend(id)
    redis.call('ZADD', RUNNING, now + read(id).lease, id)
  end

  return {
    {scan = 'HSCAN', key = NEXTS, visit = bury_neighbours, needs_values = true},
    {scan = 'HSCAN', key = GROUPS, visit = bury_group, needs_values = true},
    {scan = 'HSCAN', key = PAYLOADS, visit = bury},
    {scan = 'ZSCAN', key = PENDING, visit = bury},
    {scan = 'ZSCAN', key = HEADS, visit = bury},
    {scan = 'ZSCAN', key = RUNNING, visit = bury},
    {scan = 'ZSCAN', key = UNSUPPORTED, visit = bury},
    {scan = 'ZSCAN', key = DEAD, visit = bury},
    {scan = 'ZSCAN', key = SCHEDULED, visit = bury},
    {
      scan = 'HSCAN', key = LEASES, visit = check_lease, needs_values = true,
      then_delete = {GROUPS, NEXTS, PENDING, HEADS, SCHEDULED, SCHEDULED_GROUPS}
    },
    {scan = 'HSCAN', key = JOBS, visit = index},
    {scan = 'HSCAN', key = JOBS, visit = index_last},
    {scan = 'HSCAN', key = JOBS, visit = bury_without_payload},
    {scan = 'ZSCAN', key = RUNNING, visit = extend},
  }
end

-- Repairs the next batch of entries. Returns true when done.
local function repair_step(progress)
  local all = phases(progress)
  for _ = 1, STEP do
    local phase = all[progress.phase]
    local entry = table.remove(progress.entries)
    if not phase then
      return true
    elseif entry then
      progress.entries[#progress.entries + 1] = phase.visit(unpack(entry))
    elseif progress.cursor then
      local cursor, found = unpack(redis.call(phase.scan, phase.key, progress.cursor, 'COUNT', 32))
      progress.cursor = cursor ~= '0' and cursor
      for i = 1, #found, 2 do
        table.insert(progress.entries, {found[i], phase.needs_values and found[i + 1] or nil})
      end
    else
      -- DEL blocks the server while it frees memory, so use it only if UNLINK is not permitted.
      if phase.then_delete and refused('UNLINK', unpack(phase.then_delete)) then
        redis.call('DEL', unpack(phase.then_delete))
      end
      progress.phase = progress.phase + 1
      progress.cursor = '0'
    end
  end
  return false
end

-- Runs one repair step if the queue is damaged and no other client is repairing it. `client`
-- identifies the caller of the REPAIR script. The other job scripts pass nil: they may run the
-- first step of a repair, but get BUSY once a repair is in progress.
--
-- Returns nil if the queue is intact. Otherwise returns the script's reply: an error, REPAIRING
-- (more steps are needed) or BUSY (no step ran).
local function repair(client)
  local progress = redis.pcall('HGET', LEASES, PROGRESS)
  progress = type(progress) == 'string' and cjson.decode(progress)
  if not progress and not is_damaged() then
    return
  end
  local is_taken = progress and progress.client and progress.client ~= client
    and math.abs(now - progress.at) < TAKEOVER
  if is_taken or (progress and not client) then
    return {ok = 'BUSY'}
  end
  local refusal = begin() or refused('HSCAN', LEASES, 0) or refused('ZSCAN', RUNNING, 0)
  if refusal then
    return refusal
  end
  redis.call('HDEL', LEASES, PROGRESS)
  if not progress or progress.size ~= total_size() then
    progress = {phase = 1, cursor = '0', entries = {}, began = now}
  end
  progress.lost = tonumber(redis.call('HGET', LEASES, LOST)) or 0
  local is_complete = repair_step(progress)
  redis.call('HSET', LEASES, LOST, progress.lost)
  if not is_complete then
    progress.size = total_size()
    progress.client = client
    progress.at = now
    redis.call('HSET', LEASES, PROGRESS, cjson.encode(progress))
    return {ok = 'REPAIRING'}
  end
  notify()
end

