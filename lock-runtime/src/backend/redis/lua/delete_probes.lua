-- Deletes the test keys of server_check.rs. Returns how many were on this server.
return redis.pcall('DEL', unpack(KEYS))
