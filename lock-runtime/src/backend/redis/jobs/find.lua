-- Looks up a job. ARGV: id. Returns {state, time, record, payload}, or 1 (done), 2 (cancelled), 0
-- (unknown).
local id = ARGV[3]
local text = redis.call('HGET', CALLS, id)
if not text then
  return is_remembered('d:' .. id) and 1 or is_remembered('c:' .. id) and 2 or 0
end
return describe(id, text)
