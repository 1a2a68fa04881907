-- A waiter appends this mark to the value of an exclusive lock. The holder's conditional delete
-- then fails, and the holder runs the release script, which passes the lock on atomically. Keep in
-- sync with `reply.rs`.
local MARK = '\t-waited'

-- Returns true if `held`, the lock's stored value, equals `value` with or without the mark.
local function is_held_by(held, value)
  return held == value or held == value .. MARK
end

