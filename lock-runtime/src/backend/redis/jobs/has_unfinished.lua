-- Returns the id of the last unfinished job in the group ARGV[1] (the jobs that need the same
-- lock), or nil if the group has none.
return redis.pcall('HGET', GROUPS, ARGV[1])
