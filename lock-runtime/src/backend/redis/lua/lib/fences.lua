-- Generates fencing tokens from stream entry ids. Ids within a stream always increase. They are
-- based on the server's clock, so tokens also keep increasing if the stream is lost in a restart, a
-- failover or FLUSHALL.
--
-- A token is an id written as one number: the milliseconds since 1970, then three digits for the
-- id's sequence number.

-- Generates `count` (at most 1000) new fencing tokens. Returns the first one, or nil and the error.
local function draw_fences(stream, count)
  -- `kept` is XADD's MAXLEN, the number of entries to keep:
  -- - 0 if the stream's name ends in '}'. That is a cluster, which has many streams, one per slot.
  -- - 1 for the single stream of any other server. XADD then trims less often, which is faster.
  local kept = string.sub(stream, -1) == '}' and '0' or '1'
  local id = redis.pcall('XADD', stream, 'NOMKSTREAM', 'MAXLEN', '~', kept, '*', 'f', '')
  local ms, number
  -- XADD returns no id if the stream does not exist, if the server is older than 6.2 (no
  -- NOMKSTREAM), or if it rejected the command.
  if type(id) ~= 'string' then
    -- Derive the first id of a new stream from TIME. If the stream exists or TIME is not permitted,
    -- let XADD generate the id.
    local time = redis.pcall('EXISTS', stream) == 0 and redis.pcall('TIME')
    if time and not time.err then
      ms = time[1] * 1000 + math.floor(time[2] / 1000)
      -- Use the microseconds within the current millisecond as the id's sequence number. An earlier
      -- stream may have been deleted in this same millisecond, and starting at 0 could repeat one
      -- of its ids.
      number = time[2] % 1000
    else
      id = redis.pcall('XADD', stream, 'MAXLEN', '0', '*', 'f', '')
      if type(id) == 'table' then
        return nil, id
      end
    end
  end
  if not ms then
    ms, number = string.match(id, '^(%d+)-(%d+)$')
    if count == '1' and #number <= 3 then
      return ms .. string.sub('00' .. number, -3)
    end
  end
  -- All tokens of a block are in one millisecond.
  if number + count > 1000 then
    ms = ms + math.floor(number / 1000) + 1
    number = 0
  end
  if type(ms) == 'number' then
    ms = string.format('%.0f', ms)
  end
  id = redis.pcall('XADD', stream, 'MAXLEN', '~', kept, ms .. '-' .. (number + count - 1), 'f', '')
  if type(id) == 'table' then
    return nil, id
  end
  return ms .. string.format('%03d', number)
end

