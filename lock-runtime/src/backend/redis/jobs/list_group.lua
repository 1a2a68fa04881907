-- Lists the first jobs of a group. ARGV: group, limit, cursor, count.
--
-- GROUPS stores only a group's last job, so the script walks backwards to find the first one, and
-- counts the jobs on the way. To avoid blocking the server, it stops after MAX_WALKED jobs and
-- returns {count, cursor}, where the cursor is the id of the job that it has reached. The caller
-- passes both to the next call, which continues from there.
--
-- Once the walk reaches the first job, the script returns {count, jobs}. Each job is the result of
-- `describe`.
local group = ARGV[1]
local limit = tonumber(ARGV[2])
local id = ARGV[3]
local count = tonumber(ARGV[4])
local MAX_WALKED = 2000

local record = read(id)
-- Start at the group's last job if the cursor `id` is unusable. There is no `record` on the first
-- call, or if the cursor's job was deleted. A `cause` means that the job has died, and so has left
-- the group.
if not record or record.cause then
  id = redis.call('HGET', GROUPS, group)
  count = 1
  if not id then
    return {0, {}}
  end
  record = read(id)
end
local max_count = count + MAX_WALKED
while record.previous do
  if count == max_count then
    return {count, id}
  end
  id = record.previous
  count = count + 1
  record = read(id)
end
local jobs = {}
local bytes = 0
while id and #jobs < limit and bytes < MAX_REPLY_BYTES do
  local job, payload_bytes = describe(id, redis.call('HGET', JOBS, id))
  jobs[#jobs + 1] = job
  bytes = bytes + payload_bytes
  id = redis.call('HGET', NEXTS, id)
end
return {count, jobs}
