-- Cancels a job.
--
-- ARGV[1] is the job's id. ARGV[2] is one of:
-- - 'cancel', which keeps a running job
-- - 'cancel_waiting', which also keeps a dead job
local id = ARGV[1]
local request = ARGV[2]
local UNKNOWN = 0
local CANCELLED = 1
local KEPT = 2

local record = read(id)
if not record then
  if is_remembered('c:' .. id) then
    return CANCELLED
  end
  return UNKNOWN
end
if record.token or (record.cause and request == 'cancel_waiting') then
  return KEPT
end
local refusal = begin()
if refusal then
  return refusal
end
if finish(id, record, 'c:') then
  announce_due()
end
return CANCELLED
