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
local leasable = 0
for _, id in ipairs(found) do
  local record = read(id)
  if ARGV[3] ~= '1' then
    finish(id, record, 'c:')
  elseif retry(id, record) then
    leasable = leasable + 1
  end
end
-- Wake a worker for each job. Otherwise each worker would wake the next, one round trip later.
for _ = 1, leasable do
  if not wake_worker() then
    notify()
    break
  end
end
return #found
