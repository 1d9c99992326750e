-- Keeping the plans of a session fit for the size of the store.

-- Discard the session's plans once the store has doubled. A plan for a few runs reads whole indexes, and Postgres keeps it
-- until the next ANALYZE: a burst of runs would slow each call down for a minute. The session remembers the least size
-- that it has seen since. The margin is some hundred runs.
CREATE FUNCTION ff._replan_if_grown() RETURNS void
LANGUAGE plpgsql VOLATILE AS $$
DECLARE
    size bigint := pg_relation_size('ff.execution');
    planned bigint := nullif(current_setting('ff.planned_bytes', true), '');
BEGIN
    IF size BETWEEN planned AND 2 * planned + 131072 THEN
        RETURN;
    END IF;
    IF size > planned THEN
        DISCARD PLANS;
    END IF;
    PERFORM set_config('ff.planned_bytes', size::text, false);
END
$$;
