-- A lock's value. Its fields are separated by tabs:
-- - the owner token, a space, and the owner's label
-- - the function
-- - the time of the request (ms since 1970)
-- - unless the claim is exclusive, its mode: `shared`, or the number of semaphore permits
-- - any fields of a later version. The fourth field is a mode only if it looks like one.
-- - at most one of the two flags below

-- A waiter appends this to the value of an exclusive lock. The holder's release then does not just
-- delete the lock, but passes it on. Keep in sync with `locks/reply.rs`.
local WAITERS_FLAG = '\t-waited'
-- The lock has no holder, and is kept for the waiter whose value this is. A plain SET ignores the
-- wait queue, so the key must not be free.
local RESERVED_FLAG = '\t-next'

local function has_flag(value, flag)
  return string.sub(value, -#flag) == flag
end

-- Returns the owner token. The rest of the value can change between the requests of one claim.
local function token_of(value)
  return string.match(value, '^%S*')
end

-- Returns 'shared', a semaphore's permit count, or nil for an exclusive or reserved lock.
local function mode_of(value)
  local field, tab = string.match(value, '^[^\t]*\t[^\t]*\t%d+\t([^\t]+)(\t?)')
  if not field then
    return nil
  end
  -- With more fields, the value could also be that of another library.
  if tab ~= '' and (has_flag(value, RESERVED_FLAG) or not string.find(value, '^%x+%-%x+%-%x+%-%x+%-%x+ ')) then
    return nil
  end
  if field == 'shared' or not string.find(field, '%D') then
    return field
  end
  return nil
end

-- Returns true if `held`, the reply to a GET of the lock, is `value`, perhaps with more fields.
local function is_held_by(held, value)
  if held == value then
    return true
  end
  return type(held) == 'string' and string.sub(held, 1, #value + 1) == value .. '\t'
    and not has_flag(held, RESERVED_FLAG)
end

