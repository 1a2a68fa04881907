-- Sends a write to the replicas, and leaves nothing behind. KEYS: a key that nothing else uses.
--
-- DEL comes first, because a server at `maxmemory` refuses only a script that begins with a write
-- that needs memory.
redis.call('DEL', KEYS[1])
redis.call('SET', KEYS[1], '')
return redis.call('DEL', KEYS[1])
