-- Looks up a job. Returns the result of `describe` if it is still stored, and otherwise a number.
local id = ARGV[1]
-- Optional. A longer payload is left out.
local max_payload_len = tonumber(ARGV[2])
local UNKNOWN = 0
local DONE = 1
local CANCELLED = 2

local text = redis.call('HGET', JOBS, id)
if text then
  return describe(id, text, max_payload_len)
elseif is_remembered('d:' .. id) then
  return DONE
elseif is_remembered('c:' .. id) then
  return CANCELLED
end
return UNKNOWN
