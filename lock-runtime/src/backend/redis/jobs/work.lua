-- Records results and leases jobs. Each call begins with 'settle' or 'lease'.
local calls = read_calls()
local has_poll = false
for _, arguments in ipairs(calls) do
  has_poll = has_poll or arguments[1] == 'lease'
end
-- The sizes agree only while no change has been collected.
local has_damage = has_poll and is_damaged()

return together(calls, function(arguments)
  if arguments[1] == 'settle' then
    return settle(unpack(arguments, 2))
  elseif has_damage then
    return {ok = 'DAMAGED'}
  end
  return poll(arguments)
end)
