-- Lists jobs. ARGV: state, offset, limit. Returns the result of `describe` for each
-- job. Selects by rank, so a large offset is not slow.
local state, offset, limit = ARGV[1], tonumber(ARGV[2]), tonumber(ARGV[3])
local key, from, to = PENDING, offset, offset + limit - 1
local is_backwards = false
if state == 'due' then
  to = math.min(to, redis.call('ZCOUNT', PENDING, '-inf', now) - 1)
elseif state == 'delayed' then
  local due = redis.call('ZCOUNT', PENDING, '-inf', now)
  from, to = from + due, to + due
elseif state == 'running' then
  key = RUNNING
elseif state == 'unsupported' then
  key = UNSUPPORTED
else
  key, is_backwards = DEAD, true
  local count = redis.call('ZCARD', DEAD)
  from, to = math.max(0, count - 1 - to), count - 1 - from
end
local page = {}
-- Return early for an empty range: ZRANGE would treat a negative `to` as counted from the end.
if to < from then
  return page
end
local found = redis.call('ZRANGE', key, from, to)
local bytes = 0
for i = 1, #found do
  local id = found[is_backwards and #found + 1 - i or i]
  page[i] = describe(id, redis.call('HGET', JOBS, id))
  bytes = bytes + #page[i][5]
  if bytes >= MAX_REPLY_BYTES then
    break
  end
end
return page
