-- Finds out whether a key of the queue was evicted or deleted. A poll could then run a group's jobs
-- out of order. The keys' sizes depend on each other, so that shows without a scan.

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

