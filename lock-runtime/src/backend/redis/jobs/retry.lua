-- Requeues a dead job. ARGV: id, request id. Returns 1 if the job was dead, else 0.
local id, request = ARGV[1], 's:' .. ARGV[2]
-- Ignore a resent request. Otherwise it would requeue a job that has died again in the meantime.
if is_remembered(request) then
  return 1
end
local record = read(id)
if not record or not record.cause then
  return 0
end
local refusal = begin()
if refusal then
  return refusal
end
if retry(id, record) then
  announce_due()
end
remember(request, LEASE_MEMORY)
return 1
