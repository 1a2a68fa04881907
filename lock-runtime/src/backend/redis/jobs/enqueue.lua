-- Enqueues a job. Returns {STORED}, {COALESCED, id of that job} or {FULL, number of jobs}.
local id = ARGV[1]
local group = ARGV[2]
local payload = ARGV[3]
local delay = tonumber(ARGV[4])
local attempts = tonumber(ARGV[5])
local limit = tonumber(ARGV[6])
local after = tonumber(ARGV[7])
local at = tonumber(ARGV[8])
local digest = ARGV[9]
local FULL = 0
local STORED = 1
local COALESCED = 2

if redis.call('HGET', JOBS, id) or is_remembered('d:' .. id) or is_remembered('c:' .. id) then
  return {STORED}
end
local shared = redis.call('HGET', LEASES, id)
if shared then
  return {COALESCED, string.sub(shared, 2)}
end
local overdue = first_overdue(group)
local last = digest and not overdue and redis.call('HGET', GROUPS, group)
if last and read(last).digest == digest then
  -- Otherwise a late copy of this request would add a job, after those of later calls.
  local refusal = refused('HSET', LEASES, id, '=' .. last)
  if refusal then
    return refusal
  end
  remember('t:' .. id, ENDED_MEMORY)
  return {COALESCED, last}
end
local count =
  redis.call('ZCARD', PENDING) + redis.call('ZCARD', RUNNING) + redis.call('ZCARD', UNSUPPORTED)
  + redis.call('ZCARD', SCHEDULED)
if count >= limit then
  return {FULL, count}
end
-- Only the final HSET changes anything: it stores the payload. The commands before it are no-ops
-- that fail if the Redis user lacks a permission that the job scripts need. The first ZADD also
-- fails if the server is out of memory.
local denied = refused('ZADD', RUNNING, 'XX', 0, '') or begin() or refused('ZREM', RUNNING, '')
  or refused('ZRANGEBYSCORE', RUNNING, 1, 0) or refused('ZRANGE', RUNNING, 1, 0)
  or refused('ZCOUNT', RUNNING, 1, 0)
  or refused('HSET', PAYLOADS, id, payload)
if denied then
  return denied
end
local due = now
if after > 0 then
  due = math.ceil(now_exactly) + after
end
local record = {
  group = group,
  stored = now,
  digest = digest,
  due = math.max(due, at),
  delay = delay,
  attempts = attempts,
  tried = 0,
}
local has_due = false
local admitted = 0
while overdue and admitted < MAX_ADMITTED do
  has_due = admit(overdue) or has_due
  overdue = first_overdue(group)
  admitted = admitted + 1
end
-- If the group has still more overdue jobs, this one joins it after them.
if record.due > now or overdue then
  record.first_due = record.due
  record.scheduled = string.format('%014.0f-%s%06d %s', record.due, clock[1], clock[2], id)
  write(id, record)
  schedule(record)
  -- The workers sleep until the earliest time that they know.
  if redis.call('ZRANGE', SCHEDULED, 0, 0)[1] == record.scheduled then
    notify()
  end
else
  has_due = append(id, record) or has_due
end
if has_due then
  announce_due()
end
return {STORED}
