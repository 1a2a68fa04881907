-- Returns nil unless the group ARGV[1] (the jobs that need the same lock) has an unfinished job.
return redis.pcall('HGET', GROUPS, ARGV[1]) or first_overdue(ARGV[1])
