-- Have changes written for another while. Answers the number after which they begin for a new reader.
-- Refuses: invalid_input
CREATE FUNCTION ff.change_follow(
    p_kept_ms bigint, OUT code text, OUT message text, OUT details jsonb, OUT value jsonb
)
LANGUAGE plpgsql VOLATILE AS $$
#variable_conflict use_column
DECLARE
    now bigint := ff.now_ms();
    newest bigint;
BEGIN
    IF p_kept_ms IS NULL OR p_kept_ms NOT BETWEEN 0 AND @CHANGES_KEPT_MS@ THEN
        code := 'invalid_input';
        message := 'changes are written for an hour at most';
        details := '{"field": "kept_ms"}';
        RETURN;
    END IF;
    -- Who followed them before has missed what happened meanwhile: a new number says so.
    INSERT INTO ff.feed AS f (id, until_ms, after) VALUES (1, now + p_kept_ms, (ff._change_numbers(1))[1])
        ON CONFLICT (id) DO UPDATE SET until_ms = greatest(f.until_ms, excluded.until_ms),
            after = CASE WHEN f.until_ms > now THEN f.after ELSE excluded.after END;
    SELECT c.number INTO newest FROM ff.change c
        WHERE c.horizon <= pg_snapshot_xmin(pg_current_snapshot()) ORDER BY c.number DESC LIMIT 1;
    SELECT greatest(newest, f.after) INTO newest FROM ff.feed f;
    value := jsonb_build_array(newest);
END
$$;
