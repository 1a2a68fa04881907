-- Cancels a job. Returns 1 (cancelled), 2 (kept) or 0 (unknown id).
--
-- ARGV[1] is the job's id. ARGV[2] is one of:
-- - 'cancel', which keeps a running job
-- - 'cancel_waiting', which also keeps a dead job
-- - 'withdraw', if the job's enqueue request may still be in flight. An unknown id is then recorded
--   as cancelled, so that the enqueue is ignored when it arrives.
local id, request = ARGV[1], ARGV[2]
local record = read(id)
if not record then
  if is_remembered('c:' .. id) then
    return 1
  end
  if request == 'withdraw' and not is_remembered('d:' .. id) then
    local refusal = begin()
    if refusal then
      return refusal
    end
    remember('c:' .. id, ENDED_MEMORY)
  end
  return 0
end
if record.token or record.cause and request == 'cancel_waiting' then
  return 2
end
local refusal = begin()
if refusal then
  return refusal
end
if finish(id, record, 'c:') then
  announce_due()
end
return 1
