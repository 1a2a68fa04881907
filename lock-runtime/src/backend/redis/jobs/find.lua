-- Looks up the job with the id ARGV[1]. Returns the result of `describe` if the job is still
-- stored. Otherwise returns 1 (done), 2 (cancelled) or 0 (unknown id).
local id = ARGV[1]
local text = redis.call('HGET', JOBS, id)
if not text then
  return is_remembered('d:' .. id) and 1 or is_remembered('c:' .. id) and 2 or 0
end
return describe(id, text)
