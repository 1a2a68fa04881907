-- Returns nil unless the group (the jobs that need the same lock) has an unfinished job.
local group = ARGV[1]

return redis.pcall('HGET', GROUPS, group) or first_overdue(group)
