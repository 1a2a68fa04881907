-- ARGV: group. Returns the id of its last job, or nothing.
return redis.pcall('HGET', GROUPS, ARGV[3])
