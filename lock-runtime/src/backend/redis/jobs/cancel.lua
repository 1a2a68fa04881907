-- Cancels a job. Returns 1 (cancelled), 2 (running, so not cancelled) or 0 (unknown id).
--
-- ARGV[1] is the job's id. ARGV[2] is 1 if the job's enqueue request may still be in flight. An
-- unknown id is then recorded as cancelled, so that the enqueue is ignored when it arrives.
local id = ARGV[1]
local record = read(id)
if not record then
  if is_remembered('c:' .. id) then
    return 1
  end
  if ARGV[2] == '1' and not is_remembered('d:' .. id) then
    local refusal = begin()
    if refusal then
      return refusal
    end
    remember('c:' .. id, ENDED_MEMORY)
  end
  return 0
end
if record.token then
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
