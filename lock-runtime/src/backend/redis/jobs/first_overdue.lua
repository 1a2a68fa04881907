-- Returns nil unless the group has a scheduled job whose time has come.
local group = ARGV[1]

return first_overdue(group)
