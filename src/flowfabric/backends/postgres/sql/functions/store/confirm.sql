-- Write to the log and change nothing, so that the commit waits for the disk and the standby. A row lock is logged, and a
-- shared one holds no other call up. It also waits for the tables of runs: a call that waits there holds up renewals.
-- Answers one row for each element.
-- Refuses: nothing
CREATE FUNCTION ff.store_confirm(p_calls boolean[])
RETURNS TABLE (at integer, code text, message text, details jsonb)
LANGUAGE plpgsql VOLATILE AS $$
BEGIN
    LOCK TABLE ff.execution, ff.agenda, ff.attempt, ff.change, ff.definition, ff.document, ff.ended, ff.event, ff.frame,
        ff.listed, ff.ready, ff.result, ff.stream, ff.tag IN ROW EXCLUSIVE MODE;
    PERFORM FROM ff.store s WHERE s.id = 1 FOR KEY SHARE;
    RETURN QUERY SELECT n, NULL::text, NULL::text, NULL::jsonb FROM generate_series(1, cardinality(p_calls)) AS n;
END
$$;
