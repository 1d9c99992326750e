-- The steps of a claim that leases a run again or ends it instead. They change the row in memory (and append to the
-- history); `_store` writes it. Nothing here refuses.

-- Append to the history, of which the latest are kept. The entry names the lease and the attempt as `r` has them, so this
-- comes before the step that gives them up.
CREATE FUNCTION ff._happened(
    r ff.execution, p_now bigint, p_name text, p_reason text, p_outcome text, p_actor text
) RETURNS ff.execution
LANGUAGE plpgsql AS $$
#variable_conflict use_column
BEGIN
    r.history_count := r.history_count + 1;
    INSERT INTO ff.event (seq, n, at_ms, name, reason, lease_id, lease_epoch, attempt_id, attempt_index,
            worker_instance, outcome, actor)
        VALUES (r.seq, r.history_count, p_now, p_name, p_reason, r.lease_id, r.lease_epoch, r.attempt_id,
            r.attempt_index, CASE WHEN r.lease_id IS NOT NULL THEN r.worker_instance END, p_outcome,
            nullif(p_actor, ''));
    IF r.history_count > @HISTORY_KEPT@ THEN
        DELETE FROM ff.event v WHERE v.seq = r.seq AND v.n = r.history_count - @HISTORY_KEPT@;
    END IF;
    RETURN r;
END
$$;

CREATE FUNCTION ff._close_stream(r ff.execution, p_now bigint, p_reason text) RETURNS ff.execution
LANGUAGE plpgsql IMMUTABLE AS $$
BEGIN
    IF r.stream_closed_at_ms IS NULL THEN
        r.stream_closed_at_ms := p_now;
        r.stream_closed_reason := p_reason;
    END IF;
    RETURN r;
END
$$;

-- Drop the lease, and the grant.
CREATE FUNCTION ff._drop_lease(r ff.execution) RETURNS ff.execution
LANGUAGE plpgsql IMMUTABLE AS $$
BEGIN
    r.lease_id := NULL;
    r.claim_id := NULL;
    r.acquired_at_ms := NULL;
    r.renewed_at_ms := NULL;
    r.ttl_ms := NULL;
    r.expires_at_ms := NULL;
    r.lost_at_ms := NULL;
    r.lost_reason := NULL;
    r.reclaim_at_ms := NULL;
    r.reclaim_ready := false;
    r.reclaim_exempt := false;
    r.grant_purpose := NULL;
    r.grant_worker_id := NULL;
    r.grant_worker_instance := NULL;
    r.granted_at_ms := NULL;
    r.grant_expires_at_ms := NULL;
    RETURN r;
END
$$;

-- End a run as `failed` or `expired`, with its attempt, stream, lease, timers and waiting.
CREATE FUNCTION ff._finish(r ff.execution, p_outcome text, p_now bigint, p_failure text[]) RETURNS ff.execution
LANGUAGE plpgsql IMMUTABLE AS $$
DECLARE
    retention bigint := coalesce(r.retention_ms, @RETENTION_DEFAULT_MS@);
BEGIN
    IF r.attempt_id IS NULL THEN
        r.vector := ff.ended_vector(p_outcome,
            CASE ff.attempt_of(r.vector) WHEN 'pending_first_attempt' THEN 'pending_first_attempt' ELSE 'none' END);
    ELSE
        r.vector := ff.ended_vector(p_outcome, 'attempt_terminal');
        IF r.attempt_state NOT IN (@ATTEMPT_ENDED@) THEN
            r := ff._close_stream(r, p_now, CASE p_outcome WHEN 'expired' THEN 'expired' ELSE 'attempt_failure' END);
            r.attempt_state := 'ended_failure';
            r.attempt_ended_at_ms := p_now;
            r.timeout_at_ms := NULL;
            r.attempt_failure := p_failure;
        END IF;
    END IF;
    r := ff._drop_lease(r);
    r.not_before_ms := NULL;
    r.blocking_detail := NULL;
    r.completed_at_ms := p_now;
    r.last_mutation_at_ms := p_now;
    r.failure := p_failure;
    r.retention_due_at_ms := p_now + retention;
    r.frames_trim_at_ms := CASE WHEN r.frames_ttl_ms < retention THEN p_now + r.frames_ttl_ms END;
    r.settle_at_ms := CASE WHEN r.is_related THEN p_now END;
    RETURN r;
END
$$;

-- End a ready run whose deadline has passed, or that may not be taken over once more; its phase is `terminal` then.
CREATE FUNCTION ff._end_instead(r ff.execution, p_now bigint) RETURNS ff.execution
LANGUAGE plpgsql AS $$
BEGIN
    IF r.deadline_at_ms <= p_now THEN
        r := ff._happened(r, p_now, 'ended', 'expired:execution_deadline', 'expired', 'system_timeout');
        RETURN ff._finish(r, 'expired', p_now, ARRAY['timeout', 'execution_deadline', 'the run''s deadline passed']);
    END IF;
    IF r.vector IN (@ACTIVE@) AND NOT r.reclaim_exempt
        AND r.reclaim_count >= coalesce(r.max_reclaim_count, @RECLAIM_COUNT_DEFAULT@)
    THEN
        r := ff._happened(r, p_now, 'ended', 'max_reclaims_exceeded', 'failed', NULL);
        RETURN ff._finish(r, 'failed', p_now, ARRAY['infra_crash', 'max_reclaims_exceeded',
            'the run lost its lease ' || (r.reclaim_count + 1) || ' times, its max_reclaim_count is ' || r.reclaim_count]);
    END IF;
    RETURN r;
END
$$;
