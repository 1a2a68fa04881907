-- Retries or deletes dead jobs, and returns their number. ARGV from 3 on: latest time of death
-- (whole ms, inclusive), limit, action (1 retries, 0 deletes).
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
