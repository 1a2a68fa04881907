-- Returns the first of `count` new fencing tokens. KEYS[1] is not accessed; it only routes the call
-- to the right cluster node.
local stream, count = KEYS[2], ARGV[1]

local fence, refused = draw_fences(stream, count)
return fence or refused
