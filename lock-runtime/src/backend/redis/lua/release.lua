-- Releases one claim's lock. `lib/release.lua` describes the keys and arguments.
return release(KEYS, ARGV)
