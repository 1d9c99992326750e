-- The feed of changes: a stream in each partition, on a single server one for all, written while somebody follows it.
-- `followed` says until when, and how many entries are kept. Entries are numbered without a gap; the number of an empty one
-- is only a place to begin at, and one that says `gap` is where nobody followed for a while.

-- When the function was called, and whether the feed is followed as far as that has been asked: see `is_followed`.
local called_at, changes_kept = 0, nil

local function feed_tag(tag)
  return ON_ONE_SERVER and '{fp:0}:' or tag
end

-- Take in what `followed` says: until when, and how many.
local function take_followed(said)
  local until_ms, kept = string.match(said or '', '^(%d+) (%d+)$')
  changes_kept = until_ms and tonumber(until_ms) > called_at and kept or false
  return changes_kept
end

-- How many changes are kept for those who follow the feed, or false when nobody does.
local function is_followed(tag)
  if changes_kept == nil then
    take_followed(redis.call('GET', feed_tag(tag) .. 'followed'))
  end
  return changes_kept
end

-- On a cluster: a refusal when the slot of a tag is on the move, where two keys say so of which one never exists. Then a
-- function could fail at a key that only its last writes name.
local function moving(tag)
  if ON_ONE_SERVER then
    return nil
  end
  local found, refused = touch('MGET', tag .. 'followed', tag .. 'l:')
  if found then
    take_followed(found[1])
  end
  return refused
end

-- Tell those who follow the feed of a change: its name, and of a signal the words that say what it was. Only after
-- `is_followed`.
local function tell_changed(tag, change, uuid, at)
  local feed = feed_tag(tag)
  redis.call('XADD', feed .. 'changes', 'NOMKSTREAM', 'MAXLEN', '~', changes_kept, '0-*', 'c',
    cmsgpack.pack(change, at, tonumber(string.match(tag, '%d+')), uuid))
  redis.pcall('SPUBLISH', feed .. 'ch:changes', '1')
end

-- Tell of what `store` is about to write.
local function tell_stored(tag, r)
  local was = r.was_history
  for number = was + 1, r.history_count do
    local event = r.set['e' .. string.format('%.0f', number)]
    local at, name, reason, outcome = cmsgpack.unpack(event)
    local change = outcome and S.CHANGE_OF_OUTCOME[outcome] or S.CHANGE_OF_EVENT[name]
    if name == 'signalled' and reason then
      change = change .. ' ' .. reason
    end
    if change then
      tell_changed(tag, change, r.uuid, at)
    end
  end
  if was == r.history_count then
    tell_changed(tag, S.CHANGED, r.uuid, r.last_mutation_at_ms)
  end
end
