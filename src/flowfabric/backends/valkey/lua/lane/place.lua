-- Give places in line, take them back, or tell the best one that waits. `wants` has five values for each: namespace, lane,
-- priority, fairness key, and the step: above 0 the key's next place is given, below 0 one is taken back, and for 0 the best
-- place of all is told. Answers a place for each; 0 when there is none to tell.
-- KEYS: meta
-- ARGV: wants:rest
-- Refuses: invalid_input slot_migrating
-- Touches: the places of these lanes at these priorities, and hints of their routes, which it reads and puts right.

if #wants % 5 ~= 0 or #wants > 5 * S.CREATE_MANY_MAX then
  return malformed('wants')
end
for at = 1, #wants, 5 do
  wants[at + 2], wants[at + 4] = is_integer(wants[at + 2]), tonumber(wants[at + 4])
  if not wants[at + 2] or not wants[at + 4] or wants[at + 4] % 1 ~= 0 then
    return malformed('wants')
  end
end

local lines, places = {}, {}
for at = 1, #wants, 5 do
  local namespace, lane, priority, name, step = unpack(wants, at, at + 4)
  local key = places_key(namespace, lane, priority)
  if step > 0 then
    lines[key] = lines[key] or open_line(namespace, lane, priority, now)
    places[#places + 1] = place_in(lines[key], name, step)
  elseif step < 0 then
    redis.call('ZADD', key, 'XX', 'INCR', step, name)
    places[#places + 1] = 0
  else
    places[#places + 1] = best_place(namespace, lane, priority, now) or 0
  end
end
for _, line in pairs(lines) do
  keep_line(line)
end
return ok(unpack(places))
