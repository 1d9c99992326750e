-- Places in line by fairness key, as `rules.fairness` gives them. What is remembered of a lane at one priority is in `place`.

-- The best place that waits in a lane at a priority, or null.
CREATE FUNCTION ff._best_place(p_namespace text, p_lane text, p_priority integer) RETURNS bigint
LANGUAGE plpgsql STABLE AS $$
BEGIN
    RETURN (
        SELECT min(y.at_ms) FROM ff.route r
        CROSS JOIN LATERAL (
            SELECT x.eligible_since_ms AS at_ms FROM ff.ready x
            WHERE x.route_id = r.id AND x.rank = -p_priority ORDER BY x.eligible_since_ms LIMIT 1
        ) y
        WHERE r.lane = p_lane AND r.namespace = p_namespace);
END
$$;

-- Give keys their next places in one lane at one priority, each so many steps; a key may come several times. Others who do
-- wait until this is committed: that is never an application's own transaction.
CREATE FUNCTION ff._take_places(
    p_now bigint, p_namespace text, p_lane text, p_priority integer, p_keys text[], p_steps integer[]
) RETURNS bigint[]
LANGUAGE plpgsql AS $$
#variable_conflict use_column
DECLARE
    places bigint[] := array_fill(NULL::bigint, ARRAY[cardinality(p_keys)]);
    front record;
    head bigint;
    base bigint;
    last bigint;
    keys text[] := '{}';
    lasts bigint[] := '{}';
    item record;
    n integer;
BEGIN
    LOOP
        SELECT p.at_ms, p.keys INTO front FROM ff.place p
            WHERE p.namespace = p_namespace AND p.lane = p_lane AND p.priority = p_priority AND p.key = '' FOR UPDATE;
        EXIT WHEN FOUND;
        INSERT INTO ff.place (namespace, lane, priority, key, at_ms) VALUES (p_namespace, p_lane, p_priority, '', 0)
            ON CONFLICT DO NOTHING;
    END LOOP;
    head := ff._best_place(p_namespace, p_lane, p_priority);
    IF head IS NULL THEN
        DELETE FROM ff.place p
            WHERE p.namespace = p_namespace AND p.lane = p_lane AND p.priority = p_priority AND p.key <> '';
        front.at_ms := p_now - 1;
        front.keys := 0;
    END IF;
    front.at_ms := greatest(front.at_ms, head - @FAIRNESS_STEP_MS@);
    FOR item IN
        SELECT i.key, array_agg(i.at::integer ORDER BY i.at) AS numbers, min(p.at_ms) AS last
        FROM unnest(p_keys) WITH ORDINALITY AS i(key, at)
        LEFT JOIN ff.place p
            ON p.namespace = p_namespace AND p.lane = p_lane AND p.priority = p_priority AND p.key = i.key
        GROUP BY i.key ORDER BY min(i.at)
    LOOP
        last := item.last;
        front.keys := front.keys + (last IS NULL)::integer;
        FOREACH n IN ARRAY item.numbers LOOP
            base := front.at_ms;
            last := greatest(base + 1, last + p_steps[n]);
            front.at_ms := CASE last WHEN base + 1 THEN last ELSE base END;
            last := least(last, p_now + @FAIRNESS_AHEAD_MAX_MS@);
            places[n] := last;
        END LOOP;
        keys := keys || item.key;
        lasts := lasts || last;
    END LOOP;
    INSERT INTO ff.place AS p (namespace, lane, priority, key, at_ms)
        SELECT p_namespace, p_lane, p_priority, k.key, k.at_ms FROM unnest(keys, lasts) AS k(key, at_ms)
        ON CONFLICT (namespace, lane, priority, key) DO UPDATE SET at_ms = excluded.at_ms;
    IF front.keys > @FAIRNESS_KEYS_MAX@ THEN
        -- Those whose work stands at the front begin there again anyway.
        front.keys := front.keys / 2;
        DELETE FROM ff.place p
            WHERE p.namespace = p_namespace AND p.lane = p_lane AND p.priority = p_priority AND p.key <> ''
                AND p.at_ms <= (
                    SELECT o.at_ms FROM ff.place o
                    WHERE o.namespace = p_namespace AND o.lane = p_lane AND o.priority = p_priority AND o.key <> ''
                    ORDER BY o.at_ms DESC LIMIT 1 OFFSET front.keys);
    END IF;
    UPDATE ff.place p SET at_ms = front.at_ms, keys = front.keys
        WHERE p.namespace = p_namespace AND p.lane = p_lane AND p.priority = p_priority AND p.key = '';
    RETURN places;
END
$$;

-- Give places to the creates at positions `p_go` that take turns and are not delayed; null for all others.
CREATE FUNCTION ff._places_of(
    p_now bigint, p_go integer[], p_shapes text[], p_priorities integer[], p_delays bigint[], p_turns text[]
) RETURNS bigint[]
LANGUAGE plpgsql AS $$
DECLARE
    places bigint[] := array_fill(NULL::bigint, ARRAY[cardinality(p_shapes)]);
    given bigint[];
    line record;
BEGIN
    FOR line IN
        SELECT s.namespace, s.lane, i.priority, array_agg(i.at::integer ORDER BY i.at) AS numbers,
            array_agg(substr(i.turn, strpos(i.turn, ' ') + 1) ORDER BY i.at) AS keys,
            array_agg(split_part(i.turn, ' ', 1)::integer ORDER BY i.at) AS steps
        FROM unnest(p_shapes, p_priorities, p_delays, p_turns) WITH ORDINALITY AS i(shape, priority, delay, turn, at)
        CROSS JOIN LATERAL jsonb_to_record(i.shape::jsonb) AS s(namespace text, lane text)
        WHERE i.at = ANY (p_go) AND i.turn IS NOT NULL AND (i.delay IS NULL OR i.delay <= p_now)
        GROUP BY s.namespace, s.lane, i.priority
        -- Two batches take lines in the same order.
        ORDER BY s.namespace COLLATE "C", s.lane COLLATE "C", i.priority
    LOOP
        given := ff._take_places(p_now, line.namespace, line.lane, line.priority, line.keys, line.steps);
        FOR n IN 1..cardinality(given) LOOP
            places[line.numbers[n]] := given[n];
        END LOOP;
    END LOOP;
    RETURN places;
END
$$;
