-- Requeues a dead job, or makes a job due that waits for its next attempt. ARGV: id, request id.
-- Returns 1, or 0 for any other job.
local id = ARGV[1]
local request = 's:' .. ARGV[2]
-- Ignore a resent request. Otherwise it would retry a job that has failed again in the meantime.
if is_remembered(request) then
  return 1
end
local record = read(id)
if not record then
  return 0
end
local is_delayed = record.due > now and redis.call('ZSCORE', PENDING, id)
if not record.cause and not is_delayed then
  return 0
end
local refusal = begin()
if refusal then
  return refusal
end
local is_leasable
if record.cause then
  is_leasable = retry(id, record)
else
  -- The score of a parked job in HEADS is the end of its job lease.
  is_leasable = not record.parked and redis.call('ZSCORE', HEADS, id)
  record.due = now
  wait(id, record, is_leasable)
end
if is_leasable then
  announce_due()
end
remember(request, LEASE_MEMORY)
return 1
