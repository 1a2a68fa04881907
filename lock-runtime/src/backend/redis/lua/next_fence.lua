-- Returns the first of `count` new fencing tokens. The first key only selects the cluster node.
local stream, count = KEYS[2], ARGV[1]

local fence, refused = draw_fences(stream, count)
return fence or refused
