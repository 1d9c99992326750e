-- Count the executions of some routes, but for those that succeeded. Answers five values for each state and route that has
-- any: both, how many, since when the oldest could have run, and of those that can be claimed the first `most`.
-- KEYS: all own lost
-- ARGV: most:int rids:rest
-- Refuses: slot_migrating
-- Touches: derived keys: the indexes of the routes, and the executions that are first in line, held or lost.

local reply, actives = ok(), {}
local function add(state, rid, count, oldest, first)
  push(reply, state, rid)
  push(reply, count, tonumber(oldest))
  reply[#reply + 1] = first or {}
end

local function is_there(key)
  return redis.call('EXISTS', key) == 1
end

for state in pairs(S.LISTED_STATES) do
  local key = tag .. 'l:' .. state
  for _, rid in ipairs(is_there(key) and rids or {}) do
    local oldest = redis.call('ZRANGE', key .. ':' .. rid, 0, 0, 'WITHSCORES')[2]
    if oldest then
      add(state, rid, redis.call('ZCARD', key .. ':' .. rid), oldest)
    end
  end
end

for _, rid in ipairs(rids) do
  actives[rid] = { 0, math.huge }
  local key = tag .. 'q:' .. rid
  local uuid, score = unpack(redis.call('ZRANGE', key, 0, 0, 'WITHSCORES'))
  local oldest = math.huge
  while score do
    -- The first of each priority is its oldest: see `score_of`. Those of one are less than 1e12 ms apart, and none is from a
    -- time later than the clock by a tenth of that.
    local ahead = math.floor((now + 1e11 - score) / 1e12) * 1e12
    -- The place of a run with a fairness key may be hours ahead. It has waited since its last change at the latest.
    local v = redis.call('HGET', tag .. 'x:' .. uuid, 'v')
    oldest = math.min(oldest, score + ahead, v and #v >= HEAD_BYTES and last_number(v, HEAD_BYTES) or now)
    uuid, score = unpack(redis.call('ZRANGE', key, string.format('(%.0f', now + 1e11 - ahead), '+inf', 'BYSCORE',
      'LIMIT', 0, 1, 'WITHSCORES'))
  end
  if oldest < math.huge then
    local first = most > 0 and redis.call('ZRANGE', key, 0, most - 1)
    add('waiting', rid, redis.call('ZCARD', key), oldest, first or nil)
  end
end

local function count_active(uuid, is_lost)
  local fields = redis.call('HMGET', tag .. 'x:' .. uuid, 'v', 'd')
  local active = fields[1] and fields[2] and actives[load_static(fields[2]).rid]
  if active and not (is_lost and opened(uuid, fields[1], fields[2]).was_ready) then
    active[1], active[2] = active[1] + 1, math.min(active[2], last_number(fields[1], SINCE_BYTES))
  end
end
for _, member in ipairs(redis.call('ZRANGE', own, 0, -1)) do
  count_active(string.sub(member, -36), false)
end
for _, uuid in ipairs(redis.call('ZRANGE', lost, 0, -1)) do
  count_active(uuid, true)
end
for rid, active in pairs(actives) do
  if active[1] > 0 then
    add('active', rid, active[1], active[2])
  end
end
return reply
