-- ARGV: group. Returns the id of the group's last job, or nil.
return redis.pcall('HGET', GROUPS, ARGV[3])
