-- Write what was decided about executions, if they are as they were when that was decided and the instant given has not
-- passed: one commit per position, all of it or nothing. A commit is an array of objects, one for each execution it was
-- decided about: `seq`, `id`, `revision` and `changed_at_ms` as loaded; `set` (columns), `events` and `attempts` (rows of
-- these tables), `clear_result`, `result` (type, offset and length), `drop` and `put` (documents). Data come beside it, one
-- after the other. Earlier versions send no `changed_at_ms`.
-- Answers whether it was done, and the new `revision` of an execution that was written alone.
-- Refuses: nothing.
CREATE FUNCTION ff.execution_commit(p_commits jsonb[], p_valid_until_ms bigint[], p_data bytea[])
RETURNS TABLE (at integer, code text, message text, details jsonb, is_done boolean, revision xid)
LANGUAGE plpgsql VOLATILE
SET plan_cache_mode TO force_generic_plan
AS $$
#variable_conflict use_column
DECLARE
    v_late integer[];
    v_last uuid;
    w record;
    was ff.execution;
    r ff.execution;
BEGIN
    PERFORM ff._replan_if_grown();
    -- Every row is locked before one is written, in the order of ids.
    FOR w IN
        SELECT c.at::integer, (x ->> 'id')::uuid AS id, (x ->> 'seq')::bigint AS seq, (x ->> 'revision')::xid AS revision,
            (x ->> 'changed_at_ms')::bigint AS changed_at_ms
        FROM unnest(p_commits) WITH ORDINALITY AS c (parts, at) CROSS JOIN jsonb_array_elements(c.parts) AS x
        ORDER BY id, at -- of those that want the same row in one statement the first is never late
    LOOP
        PERFORM FROM ff.execution e WHERE e.seq = w.seq AND e.xmin = w.revision
            AND e.last_mutation_at_ms = coalesce(w.changed_at_ms, e.last_mutation_at_ms) FOR UPDATE;
        IF NOT FOUND OR w.id = v_last THEN
            v_late := v_late || w.at;
        END IF;
        v_last := w.id;
    END LOOP;
    -- Waiting for locks takes time.
    SELECT coalesce(v_late, '{}') || coalesce(array_agg(v.at::integer), '{}') INTO v_late
        FROM unnest(p_valid_until_ms) WITH ORDINALITY AS v (until_ms, at) WHERE v.until_ms < ff.now_ms();
    FOR w IN
        SELECT c.at::integer, x AS part
        FROM unnest(p_commits) WITH ORDINALITY AS c (parts, at) CROSS JOIN jsonb_array_elements(c.parts) AS x
        WHERE c.at <> ALL (v_late)
    LOOP
        SELECT * INTO STRICT was FROM ff.execution e WHERE e.seq = (w.part ->> 'seq')::bigint;
        r := jsonb_populate_record(was, coalesce(w.part -> 'set', '{}'));
        IF (r.seq, r.id) IS DISTINCT FROM (was.seq, was.id) OR ff.public_state(r.vector) IS NULL THEN
            RAISE invalid_parameter_value USING MESSAGE = 'a run has no such state';
        END IF;
        IF w.part ? 'events' THEN
            INSERT INTO ff.event SELECT * FROM jsonb_populate_recordset(NULL::ff.event, w.part -> 'events');
            IF r.history_count > @HISTORY_KEPT@ THEN
                DELETE FROM ff.event v WHERE v.seq = r.seq AND v.n <= r.history_count - @HISTORY_KEPT@;
            END IF;
        END IF;
        IF w.part ? 'attempts' THEN
            INSERT INTO ff.attempt SELECT * FROM jsonb_populate_recordset(NULL::ff.attempt, w.part -> 'attempts');
        END IF;
        IF w.part ? 'clear_result' THEN
            DELETE FROM ff.result o WHERE o.seq = r.seq;
        END IF;
        IF w.part ? 'result' THEN
            INSERT INTO ff.result (seq, content_type, data) VALUES (r.seq, w.part -> 'result' ->> 0, substring(
                p_data[w.at] FROM (w.part -> 'result' ->> 1)::integer + 1 FOR (w.part -> 'result' ->> 2)::integer));
        END IF;
        PERFORM ff._store(was, r);
        IF w.part ?| '{drop,put}' THEN
            PERFORM ff._write_documents(r.seq, w.part -> 'drop', w.part -> 'put', p_data[w.at]);
            IF was IS NOT DISTINCT FROM r THEN
                -- Whoever has loaded it has to notice.
                UPDATE ff.execution e SET vector = e.vector WHERE e.seq = r.seq;
            END IF;
        END IF;
    END LOOP;
    RETURN QUERY SELECT n, NULL::text, NULL::text, NULL::jsonb, n <> ALL (v_late), (
            SELECT e.xmin FROM ff.execution e
            WHERE n <> ALL (v_late) AND jsonb_array_length(p_commits[n]) = 1 AND e.seq = (p_commits[n] -> 0 ->> 'seq')::bigint
        )
        FROM generate_subscripts(p_commits, 1) AS n;
END
$$;
