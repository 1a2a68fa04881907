-- KEYS: probes (server_check.rs). Deletes those that are on this server, and returns their number.
return redis.pcall('DEL', unpack(KEYS))
