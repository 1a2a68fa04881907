-- Retries or deletes dead jobs, and returns their number. ARGV:
-- - 1: only jobs that died at or before this time, in whole ms
-- - 2: the maximum number of jobs
-- - 3: 1 to retry the jobs, 0 to delete them
local until_when = '(' .. string.format('%.0f', tonumber(ARGV[1]) + 1)
local found = redis.call('ZRANGEBYSCORE', DEAD, '-inf', until_when, 'LIMIT', 0, tonumber(ARGV[2]))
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
  if ARGV[3] == '1' then
    must_notify = retry(id, record) or must_notify
  else
    finish(id, record, 'c:')
  end
end
if must_notify then
  announce_due()
end
return #found
