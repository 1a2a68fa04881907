-- Returns the first of `count` new fencing tokens. Both keys are the fencing token stream.
local stream = KEYS[2]
local count = ARGV[1]

local fence, refused = draw_fences(stream, count)
return fence or refused
