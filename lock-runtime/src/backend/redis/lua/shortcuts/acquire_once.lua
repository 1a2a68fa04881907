-- Answers a call with `once`, if its lock has no holder and no waiter: with the cached result, or
-- else with the lock. `acquire.lua` describes the keys and arguments.
if #KEYS == 5 and not ARGV[6] then
  local existing = redis.pcall('EXISTS', KEYS[1], KEYS[2], KEYS[5])
  if existing == 0 then
    local fence, refused = draw_fences(KEYS[4], ARGV[3])
    if refused then
      return refused
    end
    redis.call('SET', KEYS[1], ARGV[1], 'PX', ARGV[2])
    return {'granted', fence, 0}
  end
  -- If the result is the only key that exists, there is no holder and no waiter.
  local result = existing == 1 and redis.pcall('GET', KEYS[5])
  if type(result) == 'string' then
    return {'cached', #result <= tonumber(ARGV[5]) and result or nil}
  end
end

