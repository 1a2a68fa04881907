-- Answers a call with `once`, if its lock has no holder and no waiter: with the cached result, or
-- else with the lock. `acquire.lua` describes the keys and arguments.
if #KEYS == 5 and not ARGV[6] then
  local lock, queue, _, stream, result_key = unpack(KEYS)
  local value, ttl_ms, fences, _, max_result_len = unpack(ARGV)
  local existing = redis.pcall('EXISTS', lock, queue, result_key)
  if existing == 0 then
    local fence, refused = draw_fences(stream, fences)
    if refused then
      return refused
    end
    redis.call('SET', lock, value, 'PX', ttl_ms)
    return {'granted', fence, 0}
  end
  -- If the result is the only key that exists, there is no holder and no waiter.
  local result = existing == 1 and redis.pcall('GET', result_key)
  if type(result) == 'string' then
    return {'cached', #result <= tonumber(max_result_len) and result or #result}
  end
end

