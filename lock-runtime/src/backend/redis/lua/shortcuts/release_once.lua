-- Caches the first result of a call with `once` and deletes its lock, if that has no waiter.
-- `release.lua` describes the keys and arguments.
if ARGV[3] == 'result' then
  local lock, queue, _, _, result_key = unpack(KEYS)
  local value, stay_ms, _, record, ttl_ms = unpack(ARGV)
  if stay_ms == '0' and redis.pcall('GET', lock) == value and redis.pcall('EXISTS', queue) == 0 then
    local stored = redis.pcall('SET', result_key, record, 'NX', 'PX', ttl_ms)
    if stored and stored.ok then
      redis.call('DEL', lock)
      return 1
    end
  end
end

