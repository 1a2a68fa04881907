-- Lists jobs. ARGV: state, offset, limit. Returns the result of `describe` for each
-- job. Selects by rank, so a large offset is not slow.
local state = ARGV[1]
local offset = tonumber(ARGV[2])
local limit = tonumber(ARGV[3])
local found = {}
-- Adds those jobs from the rank `first` up to the rank `stop` that belong to the page.
local function add_range(key, first, stop)
  local from = first + offset
  local to = math.min(stop, first + offset + limit - #found) - 1
  offset = math.max(0, offset - (stop - first))
  -- ZRANGE would treat a negative `to` as counted from the end.
  if from > to then
    return
  end
  for _, member in ipairs(redis.call('ZRANGE', key, from, to)) do
    found[#found + 1] = id_of(member)
  end
end
local function count_due(key)
  return redis.call('ZCOUNT', key, '-inf', now)
end

if state == 'due' then
  add_range(PENDING, 0, count_due(PENDING))
  add_range(SCHEDULED, 0, count_due(SCHEDULED))
elseif state == 'delayed' or state == 'scheduled' then
  local key = state == 'delayed' and PENDING or SCHEDULED
  add_range(key, count_due(key), redis.call('ZCARD', key))
elseif state == 'dead' then
  -- Dead letters are listed from the end.
  local stop = redis.call('ZCARD', DEAD) - offset
  offset = 0
  add_range(DEAD, math.max(0, stop - limit), stop)
else
  local key = state == 'running' and RUNNING or UNSUPPORTED
  add_range(key, 0, redis.call('ZCARD', key))
end
local page = {}
local bytes = 0
for i = 1, #found do
  local id = found[i]
  if state == 'dead' then
    id = found[#found + 1 - i]
  end
  local job, payload_bytes = describe(id, redis.call('HGET', JOBS, id))
  page[i] = job
  bytes = bytes + payload_bytes
  if bytes >= MAX_REPLY_BYTES then
    break
  end
end
return page
