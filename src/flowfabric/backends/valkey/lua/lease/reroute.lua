-- Move a run to another route under its lease: no index by route has it then. Answers 1, or 0 when the lease is over.
-- Raising `u` refuses commits that were decided about the former route.
-- KEYS: execution
-- ARGV: lease_id:uuid static:text definition:text
-- Refuses: nothing

local fields = redis.call('HMGET', execution, 'v', 'u')
local r = fields[1] and load(fields[1])
if not r or r.lease_id ~= lease_id or S.ownership[r.vector] ~= 'leased' then
  return ok(0)
end
if not read_static(static) then
  return malformed('static')
end
redis.call('HSET', execution, 'd', static, 'j', definition, 'u', string.format('%.0f', tonumber(fields[2] or '0') + 1))
return ok(1)
