-- Delete what retention says: a finished execution, its frames, or the frames of lossy streams that expired.
-- KEYS: execution due all
-- ARGV: start:int
-- Refuses: execution_not_found slot_migrating
-- Touches: derived keys: the streams of its attempts, its payloads, its documents, its idempotency key, the lists of its state, and who succeeded. Large
--   executions are removed in steps of attempts: the answer `more` says where to go on, and until the last step the record
--   is there and says which frames are gone.

local STEP = 256
local uuid = string.sub(K.execution, -36)
local fields = redis.call('HMGET', K.execution, 'v', 'd', 'o', 'q')
if not fields[1] then
  return refuse('execution_not_found', false, 'execution_id', tag .. uuid)
end
local r = opened(uuid, fields[1], fields[2], '')
now = since(r, now)
local terminal = S.phase[r.vector] == 'terminal'
local what
-- A run stays until its end is settled, as `trim` in rules/execution.py says.
local is_settled = not r.settle_at_ms or r.settle_at_ms > now
if terminal and is_settled and r.retention_due_at_ms and r.retention_due_at_ms <= now then
  what = 'execution'
elseif terminal and r.frames_trim_at_ms and r.frames_trim_at_ms <= now then
  what = 'frames'
elseif r.stream_due_at_ms and r.stream_due_at_ms <= now then
  what = 'expired_frames'
else
  return ok('not_due')
end

-- Load the streams of attempts `from` to `to`, and the keys that hold frames of those that `wanted` says.
local function streams(from, to, wanted)
  local names = {}
  for index = from, to do
    names[#names + 1] = 's' .. string.format('%.0f', index)
  end
  local found, held = {}, {}
  local stored = #names > 0 and redis.call('HMGET', K.execution, unpack(names)) or {}
  for at, name in ipairs(names) do
    local s = stored[at] and load_stream(stored[at])
    if s and wanted(s) then
      found[#found + 1] = name
      found[#found + 1] = s
      held[#held + 1], held[#held + 2], held[#held + 3] = stream_keys(tag, uuid, string.sub(name, 2))
    end
  end
  return found, held
end

-- Remove frames and note it in their streams' records.
local function drop(found, held)
  if #held == 0 then
    return
  end
  redis.call('UNLINK', unpack(held))
  local set = { 'HSET', K.execution }
  for at = 1, #found, 2 do
    empty_stream(found[at + 1])
    set[#set + 1], set[#set + 2] = found[at], dump_stream(found[at + 1])
  end
  redis.call(unpack(set))
end

local last = r.total_attempt_count - 1
if what == 'expired_frames' then
  local found, held, later = {}, {}, nil
  for from = 0, last, STEP do
    local some, keys = streams(from, math.min(from + STEP - 1, last), function(s)
      if s.expires_at_ms and s.expires_at_ms > now then
        later = math.min(later or s.expires_at_ms, s.expires_at_ms)
      end
      return s.expires_at_ms and s.expires_at_ms <= now and #held < STEP * 3
    end)
    for _, item in ipairs(some) do
      found[#found + 1] = item
    end
    for _, key in ipairs(keys) do
      held[#held + 1] = key
    end
  end
  drop(found, held)
  r.stream_due_at_ms = later
  if #held >= STEP * 3 then
    r.stream_due_at_ms = now
  end
  store(K, r)
  if #held == 0 then
    return ok('not_due')
  end
  redis.pcall('SPUBLISH', tag .. 'ch:' .. uuid, '1')
  return ok('frames_deleted')
end

local to = math.min(start + STEP - 1, last)
local found, held = streams(start, to, function(s)
  return s.durable_kept + s.summary_kept + s.best_effort_kept > 0
end)
if to < last then
  drop(found, held)
  return ok('more', to + 1)
end
if what == 'frames' then
  drop(found, held)
  r.frames_trim_at_ms, r.stream_due_at_ms = nil, nil
  store(K, r)
  redis.pcall('SPUBLISH', tag .. 'ch:' .. uuid, '1')
  return ok('frames_deleted')
end
local gone = { 'UNLINK', K.execution, unpack(held) }
if r.d.input then
  gone[#gone + 1] = tag .. 'p:' .. r.d.input
end
if r.result and r.result ~= '' then
  gone[#gone + 1] = tag .. 'p:' .. r.result
end
for kind in string.gmatch(fields[3] or '', '%S+') do
  gone[#gone + 1] = documents_key(tag, uuid, kind)
end
local named = fields[4] and redis.call('GET', tag .. 'k:' .. fields[4])
if named then
  local named_uuid, _, expires_at = cmsgpack.unpack(named)
  if named_uuid == uuid and expires_at > now then
    redis.call('PEXPIRE', tag .. 'k:' .. fields[4], expires_at - now)
  elseif named_uuid == uuid then
    gone[#gone + 1] = tag .. 'k:' .. fields[4]
  end
end
redis.call(unpack(gone))
redis.call('ZREM', K.due, uuid)
redis.call('ZREM', K.all, uuid)
if r.was_done then
  redis.call('ZREM', tag .. 'done', r.was_done)
end
if r.was_listed then
  unlist(tag, r.was_listed, r.d.rid, uuid)
end
redis.pcall('SPUBLISH', tag .. 'ch:' .. uuid, '1')
return ok('deleted')
