-- Looks up a job. Returns the result of `describe` if it is still stored, and otherwise a number.
local id = ARGV[1]
local omits_payload = ARGV[2] ~= nil
local UNKNOWN = 0
local DONE = 1
local CANCELLED = 2

local text = redis.call('HGET', JOBS, id)
if text then
  return describe(id, text, omits_payload)
elseif is_remembered('d:' .. id) then
  return DONE
elseif is_remembered('c:' .. id) then
  return CANCELLED
end
return UNKNOWN
