-- Advances the fencing token stream to the given entry id. Tokens are derived from entry ids, so
-- all later tokens are larger than the token of that id. KEYS: fencing token stream. ARGV: id.
-- Returns 1, or 0 if the stream had already reached that id.
local stream = KEYS[1]
local id = ARGV[1]

local added = redis.pcall('XADD', stream, 'MAXLEN', 0, id, 'f', '')
if type(added) ~= 'table' then
  return 1
elseif string.find(added.err, 'equal or smaller', 1, true) then
  return 0
end
return added
