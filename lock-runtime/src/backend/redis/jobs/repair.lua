-- Runs after lib.lua, before each operation. With `maxmemory-policy allkeys-*` the server evicts single keys of the queue. The
-- records have all that the other keys index, so these are built again. A job without its record or its payload becomes a dead
-- letter.

-- The field of LEASES that has the number of lost jobs, until a worker has read it.
local LOST = 'lost'

-- Returns false without the permission, and for a key of another type. Then the operation goes on, or reports it.
local function size(command, key)
  local reply = redis.pcall(command, key)
  return type(reply) == 'number' and reply
end

local function is_damaged()
  local calls, payloads, groups, nexts = size('HLEN', CALLS), size('HLEN', PAYLOADS), size('HLEN', GROUPS), size('HLEN', NEXTS)
  local pending, heads, running = size('ZCARD', PENDING), size('ZCARD', HEADS), size('ZCARD', RUNNING)
  local unsupported, dead = size('ZCARD', UNSUPPORTED), size('ZCARD', DEAD)
  if not (calls and payloads and groups and nexts and pending and heads and running and unsupported and dead) then
    return false
  end
  local unfinished = pending + running + unsupported
  return calls ~= payloads or calls ~= unfinished + dead or groups ~= heads + running + unsupported
    or nexts ~= unfinished - groups or (running > 0 and size('HLEN', LEASES) == 0)
end

-- Makes dead letters of the jobs that other keys name, and that have no record. Returns their number.
local function bury_jobs_without_record(records)
  local previous, places, linked, count = {}, {}, {}, 0
  for _, id in ipairs(redis.call('HKEYS', NEXTS)) do
    local after = redis.call('HGET', NEXTS, id)
    previous[after] = id
    table.insert(linked, id)
    table.insert(linked, after)
  end
  for _, group in ipairs(redis.call('HKEYS', GROUPS)) do
    local id, at = redis.call('HGET', GROUPS, group), now_exactly
    table.insert(linked, id)
    while id and not places[id] do
      -- The times of death keep the order in which the jobs are sent back.
      places[id] = {group = group, at = at}
      id, at = previous[id], at - 0.001
    end
  end
  local lists = {redis.call('HKEYS', PAYLOADS), linked}
  for _, key in ipairs({PENDING, HEADS, RUNNING, UNSUPPORTED, DEAD}) do
    lists[#lists + 1] = redis.call('ZRANGE', key, 0, -1)
  end
  for _, ids in ipairs(lists) do
    for _, id in ipairs(ids) do
      if not records[id] then
        local place = places[id] or {group = '', at = now_exactly}
        records[id] = {
          group = place.group, stored = now, due = now, delay = 1000, attempts = 1, tried = 0, for_lock = 0, cause = 'unreadable',
          error = 'the Redis server has evicted the record of this call; it can be sent back, for one attempt',
        }
        write(id, records[id])
        redis.call('ZREM', RUNNING, id)
        redis.call('ZREM', UNSUPPORTED, id)
        redis.call('ZADD', DEAD, 'NX', place.at, id)
        notify_end(id)
        count = count + 1
      end
    end
  end
  return count
end

local function index(records)
  redis.call('DEL', GROUPS, NEXTS, PENDING, HEADS)
  local has_next = {}
  for id, record in pairs(records) do
    if not record.cause and record.previous then
      redis.call('HSET', NEXTS, record.previous, id)
      has_next[record.previous] = true
    end
  end
  for id, record in pairs(records) do
    if record.cause then
      redis.call('ZADD', DEAD, 'NX', now_exactly, id)
    elseif record.token then
      redis.call('ZADD', RUNNING, 'NX', now + record.lease, id)
      redis.call('HSET', LEASES, record.token, id)
    elseif not redis.call('ZSCORE', UNSUPPORTED, id) then
      record.unsupported = nil
      wait(id, record, not record.previous)
    end
    if not record.cause and not has_next[id] then
      redis.call('HSET', GROUPS, record.group, id)
    end
  end
end

-- Makes dead letters of the jobs without a payload. Returns their number.
local function bury_jobs_without_payload(records)
  local count = 0
  for id, record in pairs(records) do
    if not redis.call('HGET', PAYLOADS, id) then
      redis.call('HSET', PAYLOADS, id, '')
      if not record.cause then
        -- Read again: the death of the job before it has changed it.
        dead_letter(id, read(id), 'unreadable', 'the Redis server has evicted the arguments of this call', 'ended')
        count = count + 1
      end
    end
  end
  return count
end

if is_damaged() then
  local refusal = begin()
  if refusal then
    return refusal
  end
  local records = {}
  for _, id in ipairs(redis.call('HKEYS', CALLS)) do
    records[id] = read(id)
  end
  local earlier = tonumber(redis.call('HGET', LEASES, LOST)) or 0
  local lost = bury_jobs_without_record(records)
  if lost > 0 then
    -- Their tokens must not extend a lease any more.
    redis.call('DEL', LEASES)
  end
  index(records)
  redis.call('HSET', LEASES, LOST, earlier + lost + bury_jobs_without_payload(records))
  notify()
end

