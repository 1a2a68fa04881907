-- Runs a command on one key. In a cluster, the client follows the redirects of scripts only.
-- KEYS: the key. ARGV: the command, then its arguments after the key. Returns its reply.
return redis.pcall(ARGV[1], KEYS[1], unpack(ARGV, 2))
