-- Caches the first result of a call with `once` and deletes its lock, if that has no waiter.
-- `lib/release.lua` describes the keys and arguments.
if ARGV[3] == 'result' and ARGV[2] == '0'
  and redis.pcall('GET', KEYS[1]) == ARGV[1]
  and redis.pcall('EXISTS', KEYS[2]) == 0
  and (redis.pcall('SET', KEYS[5], ARGV[4], 'NX', 'PX', ARGV[5]) or {}).ok
then
  redis.call('DEL', KEYS[1])
  return 1
end

