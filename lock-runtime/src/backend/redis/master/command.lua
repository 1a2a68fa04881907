-- Wraps a single-key command in a script, because the client follows cluster redirects, and waits
-- for replicas, only for scripts.
-- KEYS: the key. ARGV: the command, then its arguments after the key. Returns its reply.
return redis.pcall(ARGV[1], KEYS[1], unpack(ARGV, 2))
