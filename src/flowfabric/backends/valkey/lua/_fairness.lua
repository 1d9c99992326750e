-- Places in line by fairness key, as `rules.fairness` gives them. What is remembered of a lane at one priority is in
-- `{w}:place:<priority> <lane> <namespace>`: the latest place of each key, and of the empty one the front.

local PLACES_KEPT_MS = 30 * 86400000
local HINTS_TRIED_MAX = 8
-- Where a lane has more routes than these, what was found counts for a while.
local ROUTES_READ_MAX, FOUND_KEPT_MS = 16, 50

-- The hints of a namespace's routes in a lane, by key. They are kept until the catalog changes.
local HINTED, hinted_count, hinted_version, hinted_layout = {}, 0, false, false
local function hints_in(namespace, lane)
  local version, layout = unpack(redis.call('HMGET', '{w}:meta', 'catalog', 'layout'))
  if version ~= hinted_version or layout ~= hinted_layout or hinted_count >= 1024 then
    HINTED, hinted_count, hinted_version, hinted_layout = {}, 0, version, layout
  end
  local name = lane .. ' ' .. namespace
  local known = HINTED[name]
  if not known then
    local start, routes = '["' .. namespace .. '",', redis.call('HGETALL', '{w}:routes:' .. lane)
    known = {}
    for at = 1, #routes, 2 do
      if string.sub(routes[at + 1], 1, #start) == start then
        known[#known + 1] = '{w}:h:' .. routes[at]
      end
    end
    HINTED[name], hinted_count = known, hinted_count + 1
  end
  return known
end

-- The best score of a route between two, or nil, and whether there may be one that other work hides: a hint tells the best
-- of a partition, whatever its priority. Where all keys are on one server, a hint that is wrong is put right.
local function best_between(hints, first, last)
  for _ = 1, HINTS_TRIED_MAX do
    local partition, score = unpack(redis.call('ZRANGE', hints, first, last, 'BYSCORE', 'LIMIT', 0, 1, 'WITHSCORES'))
    if not ON_ONE_SERVER then
      return score and tonumber(score), not score and redis.call('EXISTS', hints, '{w}:holds') > 0
    end
    partition = partition or redis.call('ZRANGE', hints, 0, 0)[1]
    if not partition then
      return nil, false
    end
    local index = '{fp:' .. partition .. '}:q:' .. string.sub(hints, 7)
    local found = redis.call('ZRANGE', index, first, last, 'BYSCORE', 'LIMIT', 0, 1, 'WITHSCORES')[2]
    if found and found == score then
      return tonumber(found), false
    end
    local head = redis.call('ZRANGE', index, 0, 0, 'WITHSCORES')[2]
    if head and not score then
      return found and tonumber(found), not found and redis.call('ZCARD', hints) > 1
    elseif head then
      redis.call('ZADD', hints, head, partition)
    else
      redis.call('ZREM', hints, partition)
    end
  end
  return nil, true
end

-- The best place that waits in a lane at a priority, or nil, and whether there may be one that is hidden.
local function best_place(namespace, lane, priority, now)
  local every = hints_in(namespace, lane)
  local found = every.found and every.found[priority]
  if found and now >= found.at and now < found.at + FOUND_KEPT_MS then
    return found.best, found.is_hidden
  end
  local first = string.format('(%.0f', now - S.FAIRNESS_AHEAD_MAX_MS - priority * 1e12)
  local last = string.format('%.0f', now + S.FAIRNESS_AHEAD_MAX_MS - priority * 1e12)
  local best, is_hidden = nil, false
  for _, hints in ipairs(every) do
    local score, hides = best_between(hints, first, last)
    if score and (not best or score < best) then
      best = score
    end
    is_hidden = is_hidden or hides
  end
  best = best and best + priority * 1e12
  if best and #every > ROUTES_READ_MAX then
    every.found = every.found or {}
    every.found[priority] = { at = now, best = best, is_hidden = is_hidden }
  end
  return best, is_hidden
end

local function places_key(namespace, lane, priority)
  return string.format('{w}:place:%.0f %s %s', priority, lane, namespace)
end

-- The line of a lane at a priority, for as many places as a call gives. `keep_line` writes what is to be remembered.
local function open_line(namespace, lane, priority, now)
  local line = { key = places_key(namespace, lane, priority), now = now, given = {} }
  local is_hidden
  line.head, is_hidden = best_place(namespace, lane, priority, now)
  line.is_new = not line.head and not is_hidden
  line.front = not line.is_new and tonumber(redis.call('ZSCORE', line.key, '') or nil) or nil
  return line
end

-- Give a key its next place.
local function place_in(line, name, step)
  local at, now = line.now, line.now
  if line.is_new and not line.front then
    line.front = now
  else
    local last = line.given[name] or (not line.is_new and tonumber(redis.call('ZSCORE', line.key, name) or nil)) or nil
    line.grows = line.grows or not last
    local base = math.max(line.head and line.head - S.FAIRNESS_STEP_MS or 0, line.front or 0)
    base = base > 0 and base or now
    at = math.max(base + 1, last and last + step or 0)
    line.front = at == base + 1 and at or base
    at = math.min(at, now + S.FAIRNESS_AHEAD_MAX_MS)
  end
  line.given[name] = at
  line.head = math.min(line.head or at, at)
  return at
end

local function keep_line(line)
  if line.is_new then
    redis.call('DEL', line.key)
  elseif line.grows and redis.call('ZCARD', line.key) > S.FAIRNESS_KEYS_MAX then
    -- The documented ACL has no ZREMRANGEBYRANK.
    redis.call('ZREM', line.key, unpack(redis.call('ZRANGE', line.key, 0, S.FAIRNESS_KEYS_MAX / 2)))
  end
  local entries = { line.front, '' }
  for name, at in pairs(line.given) do
    push(entries, at, name)
  end
  redis.call('ZADD', line.key, unpack(entries))
  if line.is_new or line.grows then
    redis.call('PEXPIRE', line.key, PLACES_KEPT_MS)
  end
end
