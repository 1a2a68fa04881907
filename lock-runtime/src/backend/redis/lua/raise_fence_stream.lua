-- Advances the fencing token stream to the given entry id. Tokens are derived from entry ids, so
-- all later tokens are larger than the token of that id. KEYS: fencing token stream. ARGV: id.
-- Returns 1, or 0 if the stream had already reached that id.
local added = redis.pcall('XADD', KEYS[1], 'MAXLEN', 0, ARGV[1], 'f', '')
if type(added) == 'table' then
  return string.find(added.err, 'equal or smaller', 1, true) and 0 or added
end
return 1
