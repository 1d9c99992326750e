-- The steps by which a claim or a completion ends a run. They change the record in memory; `store` writes it.

local function close_stream(r, now, reason)
  if not r.stream_closed_at_ms then
    r.stream_closed_at_ms, r.stream_closed_reason = now, reason
  end
end

-- Drop the lease, and the grant.
local function drop_lease(r)
  r.lease_id, r.claim_id, r.acquired_at_ms, r.renewed_at_ms, r.ttl_ms, r.expires_at_ms = nil, nil, nil, nil, nil, nil
  r.lost_at_ms, r.lost_reason = nil, nil
  r.reclaim_at_ms, r.reclaim_ready, r.reclaim_exempt, r.grant_expires_at_ms = nil, nil, nil, nil
end

-- End the execution: its attempt, stream, lease, timers and waiting all end with it. `failure` is packed, or nil.
local function finish(r, outcome, now, failure)
  if not r.attempt_id then
    local kept = S.attempt[r.vector]
    r.vector = S.ENDED[outcome][kept == 'pending_first_attempt' and kept or 'none']
  else
    r.vector = S.ENDED[outcome]['attempt_terminal']
    if not S.ATTEMPT_ENDED[r.attempt_state] then
      local ending = S.ENDING[outcome]
      close_stream(r, now, ending[2])
      r.attempt_state, r.attempt_ended_at_ms, r.timeout_at_ms = ending[1], now, nil
      r.set.z = failure
    end
  end
  local retention = r.d.retention_ms or S.RETENTION_DEFAULT_MS
  local frames = r.d.frames_ttl_ms
  drop_lease(r)
  r.not_before_ms = nil
  if r.has_detail then
    r.set.b, r.has_detail = '', nil
  end
  r.completed_at_ms, r.last_mutation_at_ms = now, now
  if failure or r.has_failure then
    r.set.f, r.has_failure = failure or '', failure and true or nil
  end
  r.retention_due_at_ms = now + retention
  r.frames_trim_at_ms = frames and frames < retention and now + frames or nil
  r.settle_at_ms = r.is_related and now or nil
end

-- End a ready run whose deadline has passed, or that may not be taken over once more; true when it did.
local function end_instead(r, now)
  local event
  if r.deadline_at_ms and r.deadline_at_ms <= now then
    event = event_of(r, 'ended', now, 'expired:execution_deadline', 'expired', 'system_timeout')
    finish(r, 'expired', now, cmsgpack.pack('timeout', 'execution_deadline', 'the run\'s deadline passed'))
  elseif S.phase[r.vector] == 'active' and not r.reclaim_exempt
    and r.reclaim_count >= (r.d.max_reclaim_count or S.RECLAIM_COUNT_DEFAULT) then
    event = event_of(r, 'ended', now, 'max_reclaims_exceeded', 'failed')
    finish(r, 'failed', now, cmsgpack.pack('infra_crash', 'max_reclaims_exceeded', string.format(
      'the run lost its lease %.0f times, its max_reclaim_count is %.0f', r.reclaim_count + 1, r.reclaim_count)))
  else
    return false
  end
  happened(r, event)
  return true
end

-- The earlier of the absolute deadline and the relative one, which counts from the run's start.
local function deadline_at(absolute, relative, run_started)
  if not relative then
    return absolute
  end
  return absolute and math.min(absolute, run_started + relative) or run_started + relative
end
