-- Cancels a job. ARGV: id, flag. If the flag is 1 and the id is unknown, a later enqueue of that id
-- is ignored. Returns 1 (cancelled), 2 (running) or 0 (unknown).
local id = ARGV[3]
local record = read(id)
if not record then
  if is_remembered('c:' .. id) then
    return 1
  end
  if ARGV[4] == '1' and not is_remembered('d:' .. id) then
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
  notify()
end
return 1
