-- Ends the script unless the queue is intact.
local damage = repair()
if damage then
  return damage
end

