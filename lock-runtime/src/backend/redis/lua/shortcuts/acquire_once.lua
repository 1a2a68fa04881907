-- Grants the lock of a call with `once`, if it has no holder, no waiter and no cached result.
-- `acquire.lua` describes the keys and arguments.
if #KEYS == 5 and not ARGV[6] and redis.pcall('EXISTS', KEYS[1], KEYS[2], KEYS[5]) == 0 then
  local fence, refused = draw_fences(KEYS[4], ARGV[3])
  if refused then
    return refused
  end
  redis.call('SET', KEYS[1], ARGV[1], 'PX', ARGV[2])
  return {'granted', fence, 0}
end

