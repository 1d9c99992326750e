-- Write what was decided about executions of one partition, all or nothing: if all are as they were when they were read,
-- nobody else has locked one, and the instant has not passed until which the decision holds. Answers 0 or 1, `v` of an
-- execution that was written alone, and for each whose eligible index has a new head its route and score.
-- KEYS: due own lost execution... eligible... payload... document...
-- ARGV: valid_until_ms:int holder:text step:int changes:rest
-- Refuses: execution_not_found wrong_route
-- Touches: the payloads given, which it deletes. `changes` has for each execution: `v` and `u` as they were read, `v` as it
--   shall be (empty: it only has to be unchanged), a count of fields that follow with their values (empty: removed), and a
--   count of changes of documents: for each its kind, `put`, `drop` or `clear` (all of the kind), its key and its bytes.
--   `u` grows by `step`, modulo 10^12, because different states can have the same `v` within a millisecond.

-- What of a record says which index entries it had.
local WAS = {
  'was_vector', 'was_attempt_id', 'was_ready', 'was_due', 'was_holder', 'was_lost', 'was_listed', 'was_since',
  'was_history', 'was_done', 'was_done_at',
}

-- Everything is read and checked before the first write.
local found, at, declared = {}, 1, {}
for _, key in ipairs(documents) do
  declared[key] = true
end
if #executions < 1 or #eligibles ~= #executions then
  return malformed('keys')
end
for number, key in ipairs(executions) do
  local size = is_integer(changes[at + 3] or '')
  local documents_at = size and at + 4 + 2 * size
  local count = size and is_integer(changes[documents_at] or '')
  if not count or #changes < documents_at + 4 * count or not is_integer(changes[at + 1]) then
    return malformed('changes')
  end
  local fields = redis.call('HMGET', key, 'v', 'd', 'u', 'k', 'o')
  if not fields[1] then
    return refuse('execution_not_found', false, 'execution_id', tag .. string.sub(key, -36))
  end
  local locked_by, locked_until = string.match(fields[4] or '', '^(%S+) (%d+)$')
  if fields[1] ~= changes[at] or (fields[3] or '0') ~= changes[at + 1] or now > valid_until_ms
    or (locked_by and locked_by ~= holder and tonumber(locked_until) > now) then
    return ok(0, '')
  end
  local each = { uuid = string.sub(key, -36), v = fields[1], d = fields[2], at = at, size = size, documents = {} }
  -- Neighbours of one kind and change share a command.
  local group = {}
  for first = documents_at + 1, documents_at + 4 * count, 4 do
    local kind, what = changes[first], changes[first + 1]
    if kind ~= group.kind or what ~= group.what or #group >= DOCUMENT_ARGUMENTS_MAX then
      group = { key = documents_key(tag, each.uuid, kind), kind = kind, what = what }
      if not declared[group.key] or string.find(kind, '[^a-z_]') or not DOCUMENT_COMMANDS[what]
        or changes[at + 2] == '' then
        return malformed('documents')
      end
      each.kinds = with_kind(each.kinds or fields[5], kind)
      each.documents[#each.documents + 1] = group
    end
    if what ~= 'clear' then
      group[#group + 1] = changes[first + 2]
    end
    if what == 'put' then
      group[#group + 1] = changes[first + 3]
    end
  end
  found[number] = each
  at = documents_at + 4 * count + 1
end
if at ~= #changes + 1 then
  return malformed('changes')
end
for number, each in ipairs(found) do
  local rid, packed = load_static(each.d).rid, changes[each.at + 2]
  if eligibles[number] ~= tag .. 'q:' .. rid then
    return refuse('wrong_route', false, 'rid', rid)
  end
  if packed ~= '' then
    local readable, r = pcall(opened, each.uuid, packed, each.d, '')
    if not readable then
      return malformed('changes')
    end
    local was = opened(each.uuid, each.v, each.d, '')
    for _, name in ipairs(WAS) do
      r[name] = was[name]
    end
    r.set.u = string.format('%.0f', (tonumber(changes[each.at + 1]) + step) % 1e12)
    r.is_shown_anew = was.priority ~= r.priority or was.deadline_at_ms ~= r.deadline_at_ms
    r.forget = {}
    for field = each.at + 4, each.at + 3 + 2 * each.size, 2 do
      r.is_shown_anew = r.is_shown_anew or changes[field] == 't' or changes[field] == 'b'
      if changes[field + 1] == '' then
        r.forget[#r.forget + 1] = changes[field]
      else
        r.set[changes[field]] = changes[field + 1]
      end
    end
    r.forget = #r.forget > 0 and r.forget or nil
    r.set.o = each.kinds
    each.r = r
  end
end

local heads = {}
for number, each in ipairs(found) do
  if each.r then
    K.execution, K.eligible, effect_head = executions[number], eligibles[number], false
    store(K, each.r)
    for _, group in ipairs(each.documents) do
      redis.call(DOCUMENT_COMMANDS[group.what], group.key, unpack(group))
    end
    if effect_head then
      hint_head(tag, each.r.d.rid, effect_head, now)
      push(heads, each.r.d.rid, effect_head)
    end
  end
end
if #payloads > 0 then
  redis.call('UNLINK', unpack(payloads))
end
effect_head = false
return ok(1, #found == 1 and found[1].r and found[1].r.packed or '', unpack(heads))
