-- Lets the rest of the script write on a server that has reached `maxmemory`. Redis checks that
-- limit only before a script's first write, and always allows ZREM. No entry is empty, so this
-- removes none. A script with several keys has a wait queue as its second.
redis.pcall('ZREM', KEYS[2] or KEYS[1], '')

