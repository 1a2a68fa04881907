-- Caches a result, unless there is one. KEYS: the result. ARGV: the record, its ttl in ms.
-- Returns nil if there is one.
return redis.call('SET', KEYS[1], ARGV[1], 'NX', 'PX', ARGV[2])
