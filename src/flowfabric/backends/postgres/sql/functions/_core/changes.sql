-- The feed of changes: written while somebody reads it, by the transactions that make them.
--
-- What must stay true: readers skip nothing. A change is visible when its transaction has ended, and a transaction may end
-- after another that has taken larger numbers. So each change names a transaction id, `horizon`, that is larger than those
-- of all transactions that may have taken a smaller number: when all before it have ended, no smaller number will come.

-- A transaction id larger than those of all that write now. A snapshot does not tell: it may be older than the statement,
-- and ends with the latest transaction that has ended. Ids of those that run are cut to 32 bits.
CREATE FUNCTION ff._horizon() RETURNS xid8
LANGUAGE plpgsql VOLATILE AS $$
DECLARE
    own bigint := pg_current_xact_id()::text::bigint;
BEGIN
    PERFORM pg_stat_clear_snapshot();
    RETURN (
        SELECT (own + 1 + greatest(0, max((a.backend_xid::text::bigint - own + 2147483648) & 4294967295) - 2147483648))
            ::text::xid8
        FROM pg_catalog.pg_stat_activity a
    );
END
$$;

-- Take numbers for changes. They keep up with the clock, 100,000 to a millisecond, so a server that has lost its last
-- writes never gives a number that a reader has passed. One transaction at a time moves the sequence, and only by more
-- than others can take meanwhile. A cursor has 18 digits at most.
CREATE FUNCTION ff._change_numbers(p_count integer) RETURNS bigint[]
LANGUAGE plpgsql VOLATILE AS $$
DECLARE
    by_clock bigint := least(ff.now_ms(), 9000000000000) * 100000;
    behind bigint := by_clock - 10000000;
BEGIN
    IF coalesce(pg_sequence_last_value('ff.change_number'), 0) < behind THEN
        PERFORM ff._catch_up('ff.change_number', greatest(f.after, (SELECT max(c.number) FROM ff.change c)))
            FROM ff.feed f WHERE f.id = 1;
        IF pg_try_advisory_xact_lock(hashtext('ff.change_number'), 0) THEN
            IF nextval('ff.change_number') < behind THEN
                PERFORM setval('ff.change_number', by_clock);
            END IF;
        END IF;
    END IF;
    RETURN ARRAY(SELECT nextval('ff.change_number') FROM generate_series(1, p_count));
END
$$;

-- Write what happened to executions, one name for each id.
CREATE FUNCTION ff._write_changes(p_ids uuid[], p_names text[]) RETURNS void
LANGUAGE plpgsql VOLATILE AS $$
#variable_conflict use_column
DECLARE
    -- Before it is looked which transactions there are.
    numbers bigint[] := ff._change_numbers(cardinality(p_ids));
    horizon xid8 := ff._horizon();
BEGIN
    INSERT INTO ff.change (number, horizon, at_ms, id, partition, name)
        SELECT c.number, horizon, ff.now_ms(), e.id, e.partition, c.name
        FROM unnest(numbers, p_ids, p_names) AS c (number, id, name) JOIN ff.execution e ON e.id = c.id;
    PERFORM ff._announce_change('00000000-0000-0000-0000-000000000000');
END
$$;

-- Whether somebody reads changes. Where that costs, look first whether `feed` has a row: it is gone some time after the
-- last reader.
CREATE FUNCTION ff._is_followed() RETURNS boolean
LANGUAGE plpgsql VOLATILE AS $$
BEGIN
    RETURN EXISTS (SELECT FROM ff.feed f WHERE f.id = 1 AND f.until_ms > ff.now_ms());
END
$$;

-- The same happened to several executions.
CREATE FUNCTION ff._note_all(p_ids uuid[], p_name text) RETURNS void
LANGUAGE plpgsql VOLATILE AS $$
BEGIN
    IF cardinality(p_ids) > 0 AND ff._is_followed() THEN
        PERFORM ff._write_changes(p_ids, array_fill(p_name, ARRAY[cardinality(p_ids)]));
    END IF;
END
$$;

-- A row changed from `was` to `r`: what happened is in its history, or else in what lists show. The name of a signal's change
-- is followed by the words that say what it was.
CREATE FUNCTION ff._note(was ff.execution, r ff.execution) RETURNS void
LANGUAGE plpgsql VOLATILE AS $$
#variable_conflict use_column
DECLARE
    names text[];
BEGIN
    IF NOT ff._is_followed() THEN
        RETURN;
    END IF;
    IF r.history_count > was.history_count THEN
        names := ARRAY(
            SELECT concat_ws(' ', ff.change_of(v.name, v.outcome), CASE WHEN v.name = 'signalled' THEN v.reason END)
            FROM ff.event v
            WHERE v.seq = r.seq AND v.n > was.history_count AND ff.change_of(v.name, v.outcome) IS NOT NULL
            ORDER BY v.n
        );
    ELSIF (was.vector, was.tags, was.priority, was.deadline_at_ms, was.blocking_detail)
        IS DISTINCT FROM (r.vector, r.tags, r.priority, r.deadline_at_ms, r.blocking_detail)
    THEN
        names := '{changed}';
    END IF;
    IF cardinality(names) > 0 THEN
        PERFORM ff._write_changes(array_fill(r.id, ARRAY[cardinality(names)]), names);
    END IF;
END
$$;
