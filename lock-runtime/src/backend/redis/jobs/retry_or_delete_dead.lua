-- ARGV: latest time of death, limit, 1 to retry the jobs or 0 to delete them. Returns the number of
-- jobs. Times of death are fractional, so the range includes the whole last millisecond.
local until_when = '(' .. string.format('%.0f', tonumber(ARGV[3]) + 1)
local found = redis.call('ZRANGEBYSCORE', DEAD, '-inf', until_when, 'LIMIT', 0, tonumber(ARGV[4]))
if #found == 0 then
  return 0
end
local refusal = begin()
if refusal then
  return refusal
end
local must_notify = false
for _, id in ipairs(found) do
  local record = read(id)
  if ARGV[5] == '1' then
    must_notify = retry(id, record) or must_notify
  else
    finish(id, record, 'c:')
  end
end
if must_notify then
  notify()
end
return #found
