-- Retries or deletes up to `limit` jobs that died at or before `until_ms`. Returns their number.
local until_ms = tonumber(ARGV[1])
local limit = tonumber(ARGV[2])
local retries = ARGV[3] == '1'

-- The times of death have fractions of a millisecond.
local before = string.format('(%.0f', until_ms + 1)
local found = redis.call('ZRANGEBYSCORE', DEAD, '-inf', before, 'LIMIT', 0, limit)
if #found == 0 then
  return 0
end
local refusal = begin()
if refusal then
  return refusal
end
local leasable = 0
for _, id in ipairs(found) do
  local record = read(id)
  if not retries then
    finish(id, record, 'c:')
  elseif retry(id, record) then
    leasable = leasable + 1
  end
end
announce_all_due(leasable)
return #found
