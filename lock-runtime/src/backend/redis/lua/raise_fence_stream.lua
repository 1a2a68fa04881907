-- Advances the fencing token stream to the given entry id. Tokens are derived from entry ids, so
-- all later tokens are larger than the token of that id. KEYS: fencing token stream. ARGV: id.
-- Returns 1.
local added = redis.pcall('XADD', KEYS[1], 'MAXLEN', 0, ARGV[1], 'f', '')
-- Ignore the error that the stream is already past this id.
if type(added) == 'table' and not string.find(added.err, 'equal or smaller', 1, true) then
  return added
end
return 1
