-- Imitates Redis's script sandbox. Returns the globals and a function that runs a script. The
-- globals are read-only, because all runs on a thread share them.
local execute

local function read_only(name, fields)
  return setmetatable({}, {
    __index = function(_, field)
      return fields[field] or error('the simulated server has no ' .. name .. tostring(field), 2)
    end,
    __newindex = function()
      error('Attempt to modify a readonly table', 2)
    end,
  })
end

local redis = {}

function redis.pcall(...)
  return execute(...)
end

function redis.call(...)
  local reply = execute(...)
  if type(reply) == 'table' and reply.err then
    error(reply)
  end
  return reply
end

function redis.error_reply(text)
  return {err = text}
end

function redis.status_reply(text)
  return {ok = text}
end

-- As in Redis, `pcall` returns a command's error as a string, not as a table.
local function with_error_text(ok, ...)
  local raised = ...
  if not ok and type(raised) == 'table' and raised.err then
    return false, raised.err
  end
  return ok, ...
end

-- These use the C library's generator, which the seed does not control.
math.random, math.randomseed = nil, nil

local globals = {
  redis = read_only('redis.', redis),
  math = read_only('math.', math),
  string = read_only('string.', string),
  table = read_only('table.', table),
  pcall = function(...)
    return with_error_text(pcall(...))
  end,
  assert = assert,
  error = error,
  ipairs = ipairs,
  next = next,
  pairs = pairs,
  select = select,
  tonumber = tonumber,
  tostring = tostring,
  type = type,
  unpack = unpack,
}

return read_only('global ', globals), function(script, keys, arguments, execute_command)
  globals.KEYS, globals.ARGV, execute = keys, arguments, execute_command
  return pcall(script)
end
