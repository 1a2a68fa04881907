-- Deletes the test keys that server_check.rs writes to detect a sharded server. Returns how many of
-- them were on the server that runs this script.
return redis.pcall('DEL', unpack(KEYS))
