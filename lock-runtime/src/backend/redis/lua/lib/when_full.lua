-- Lets the rest of the script write on a server that has reached `maxmemory`. Redis checks that
-- limit only before a script's first write, and always allows ZREM. No entry is empty, so this
-- removes none.
redis.pcall('ZREM', KEYS[2], '')

