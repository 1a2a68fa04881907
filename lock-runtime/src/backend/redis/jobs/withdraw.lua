-- Cancels the jobs of a batch whose enqueue request may still be in flight, except running ones.
--
-- ARGV has their ids. An unknown id is recorded as cancelled, so that the enqueue is ignored when
-- it arrives.
local refusal = begin()
if refusal then
  return refusal
end
local has_due_job = false
for _, id in ipairs(ARGV) do
  local record = read(id)
  if not record then
    if not is_remembered('c:' .. id) and not is_remembered('d:' .. id) then
      remember('c:' .. id, ENDED_MEMORY)
    end
  elseif not record.token and finish(id, record, 'c:') then
    has_due_job = true
  end
end
if has_due_job then
  announce_due()
end
