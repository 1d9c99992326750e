-- Numbers of rows. Logical replication copies tables without their sequences, and processes run on through the switch.
-- So a sequence is compared with its table before each use.

-- Move a sequence past a number that is in use. The lock keeps a second transaction from moving it back.
CREATE FUNCTION ff._catch_up(p_sequence regclass, p_used bigint) RETURNS void
LANGUAGE plpgsql VOLATILE AS $$
BEGIN
    IF coalesce(pg_sequence_last_value(p_sequence), 0) < p_used THEN
        PERFORM pg_advisory_xact_lock(hashtext('ff._catch_up'), 0);
        IF coalesce(pg_sequence_last_value(p_sequence), 0) < p_used THEN
            PERFORM setval(p_sequence, p_used);
        END IF;
    END IF;
END
$$;

-- Take numbers for new executions. Serializable transactions look at the table only while the sequence is unused:
-- that read would make them conflict with each other.
CREATE FUNCTION ff._execution_numbers(p_count integer) RETURNS bigint[]
LANGUAGE plpgsql VOLATILE AS $$
DECLARE
    taken bigint := coalesce(pg_sequence_last_value('ff.execution_seq'), 0);
BEGIN
    IF taken = 0 OR current_setting('transaction_isolation') <> 'serializable' THEN
        PERFORM ff._catch_up('ff.execution_seq', e.seq)
            FROM (SELECT x.seq FROM ff.execution x WHERE x.seq > taken ORDER BY x.seq DESC LIMIT 1) AS e;
    END IF;
    RETURN ARRAY(SELECT nextval('ff.execution_seq') FROM generate_series(1, p_count));
END
$$;
