-- A waiter appends this to the value of an exclusive lock. The holder's conditional delete then fails, and its release takes the script
-- that passes the lock on in one step. `reply.rs` has the same text.
local MARK = '\t-waited'

-- Returns true if `held`, the reply to a GET of a lock, is this value of a claim.
local function is_held_by(held, value)
  return held == value or held == value .. MARK
end

