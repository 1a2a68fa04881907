-- Ensures that future fencing tokens are larger than the token that corresponds to the given stream
-- entry id. KEYS: fencing token stream. ARGV: id. Returns 1.
local added = redis.pcall('XADD', KEYS[1], 'MAXLEN', 0, ARGV[1], 'f', '')
-- Ignore the error that the stream is already past this id.
if type(added) == 'table' and not string.find(added.err, 'equal or smaller', 1, true) then
  return added
end
return 1
