-- Returns the id of a group's last job, or nil. ARGV: group.
return redis.pcall('HGET', GROUPS, ARGV[3])
