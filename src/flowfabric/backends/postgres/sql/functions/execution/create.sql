-- Create executions, eligible at once or later; each is atomic by itself. `p_shapes` is JSON of what many have in common
-- (see _core/creating.sql). Answers `stale_catalog` for every one of them, and does nothing, when one goes by defaults
-- of its kind that are not the stored ones. Otherwise `status` is `created`, or `duplicate` with the id that is known,
-- its public state (null: retention has removed it) and creation.
-- `p_turns` has a step and a fairness key for what takes turns: `10000 acme`.
-- Whoever waits here holds the keys of others: a create whose key an open transaction has taken is `key_taken` after a
-- moment, and its caller comes again. An application in a transaction of its own waits for as long as it likes.
-- Refuses: idempotency_conflict lane_not_accepting route_limit_exceeded key_taken
-- Also touches: routes, on first use.
CREATE FUNCTION ff.execution_create(
    p_ids uuid[], p_partitions integer[], p_shapes text[], p_priorities integer[], p_digests text[],
    p_documents bytea[], p_input_types text[], p_inputs bytea[], p_tags text[], p_keys text[], p_delays bigint[],
    p_deadlines bigint[], p_turns text[] DEFAULT NULL
) RETURNS TABLE (
    at integer, code text, message text, details jsonb, status text, execution_id text, public_state text,
    created_at_ms bigint
)
LANGUAGE plpgsql SET plan_cache_mode TO force_generic_plan AS $$
#variable_conflict use_column
DECLARE
    now bigint := ff.now_ms();
    how_many integer := cardinality(p_ids);
    has_keys boolean := cardinality(array_remove(p_keys, NULL)) > 0;
    seqs bigint[] := ff._execution_numbers(how_many);
    waiting text := ff.public_state(ff.eligible_vector('pending_first_attempt'));
    delayed text := ff.public_state(ff.delayed_vector('waiting_for_delay', 'pending_first_attempt'));
    shapes text[] := '{}';
    routes integer[] := '{}';
    counts integer[] := '{}';
    due_at bigint;
    go integer[]; -- null: all
    keyed integer[] := '{}';
    taken integer[] := '{}';
    free integer[];
    made integer := 0;
    shape record;
    new_shape text;
    new_shapes integer := 0;
    new_count integer;
    new_route integer;
    item record;
    n integer;
BEGIN
    PERFORM ff._replan_if_grown();
    -- What they have in common: mostly there is one shape, its route is known and its lane accepts it.
    FOR shape IN
        SELECT g.shape, g.claimable, g.is_let_in, r.route_id, coalesce(l.state, 'active') AS lane_state,
            least(g.due_at_ms, now + s.relative_deadline_ms) AS due_at_ms,
            s.defaults IS DISTINCT FROM left(encode(sha256(k.defaults), 'hex'), 16) AS is_stale
        FROM (
            SELECT i.shape, (count(*) FILTER (WHERE i.delay IS NULL OR i.delay <= now))::integer AS claimable,
                coalesce(bool_and(i.delay = @LET_IN_UNTIL_MS@), false) AS is_let_in,
                least(min(i.delay) FILTER (WHERE i.delay > now), min(i.deadline)) AS due_at_ms
            FROM unnest(p_shapes, p_delays, p_deadlines) AS i(shape, delay, deadline) GROUP BY i.shape
        ) g
        CROSS JOIN LATERAL jsonb_to_record(g.shape::jsonb) AS s(
            namespace text, lane text, kind text, route text, defaults text, relative_deadline_ms bigint)
        LEFT JOIN ff.lane l ON l.lane = s.lane
        CROSS JOIN LATERAL (
            SELECT min(x.id) AS route_id FROM ff.route x
            WHERE x.lane = s.lane AND x.namespace = s.namespace
                AND hashtextextended(x.route, 0) = hashtextextended(s.route, 0) AND x.route = s.route
        ) r
        LEFT JOIN ff.kind_default k ON k.namespace = s.namespace AND k.kind = s.kind
    LOOP
        IF shape.is_stale THEN
            RETURN QUERY SELECT i.at::integer, 'stale_catalog', NULL::text, NULL::jsonb, NULL::text, NULL::text,
                NULL::text, NULL::bigint FROM unnest(p_ids) WITH ORDINALITY AS i(id, at);
            RETURN;
        END IF;
        due_at := least(due_at, shape.due_at_ms);
        CONTINUE WHEN shape.lane_state NOT IN (@LANE_ACCEPTS_CREATES@) AND NOT shape.is_let_in;
        IF shape.route_id IS NOT NULL THEN
            shapes := shapes || shape.shape;
            routes := routes || shape.route_id;
            counts := counts || shape.claimable;
        ELSE
            new_shape := shape.shape;
            new_shapes := new_shapes + 1;
            new_count := shape.claimable;
        END IF;
    END LOOP;
    -- A batch that is the first of its route makes the route first, if it creates anything: one by one, which is for
    -- several new routes, rivals with the same executions would take them in any order.
    IF new_shapes = 1 AND how_many > 1 AND EXISTS (
        SELECT 1 FROM unnest(p_ids, p_partitions, p_shapes, p_digests, p_keys) AS i(id, partition, shape, digest, key)
        CROSS JOIN LATERAL ff._known(
            i.id, i.partition, i.digest, new_shape::jsonb ->> 'namespace', i.key, now) AS k
        WHERE i.shape = new_shape AND k.code IS NULL AND k.execution_id IS NULL
    ) THEN
        SELECT ff._route(s.namespace, s.lane, s.route, s.kind, s.required, now) INTO new_route
            FROM jsonb_to_record(new_shape::jsonb) AS s(
                namespace text, lane text, route text, kind text, required text[]);
        IF new_route IS NOT NULL THEN
            shapes := shapes || new_shape;
            routes := routes || new_route;
            counts := counts || new_count;
        END IF;
    END IF;

    -- All at once what nothing stands against; of those with the same id or key, the first.
    IF has_keys OR (SELECT count(DISTINCT i.id) FROM unnest(p_ids) AS i(id)) < how_many THEN
        go := ff._first_of_each(p_ids, p_shapes, p_keys, shapes);
        IF has_keys THEN
            keyed := ff._try_keys('200ms', now, go, p_ids, p_partitions, p_shapes, p_digests, p_keys);
            IF keyed IS NULL THEN
                keyed := '{}';
                FOREACH n IN ARRAY go LOOP
                    free := ff._try_keys('2ms', now, ARRAY[n], p_ids, p_partitions, p_shapes, p_digests, p_keys);
                    IF free IS NULL THEN
                        taken := taken || n;
                    END IF;
                    keyed := keyed || free;
                END LOOP;
            END IF;
            go := ARRAY(SELECT g.at FROM unnest(go) AS g(at) WHERE p_keys[g.at] IS NULL OR g.at = ANY (keyed));
        END IF;
    END IF;
    IF cardinality(shapes) > 0 AND (go IS NULL OR cardinality(go) > 0) THEN
        made := ff._create_some(now, go, shapes, routes, seqs, p_ids, p_partitions, p_shapes, p_priorities,
            p_digests, p_documents, p_input_types, p_inputs, p_tags, p_delays, p_deadlines, p_turns);
        FOR n IN 1..cardinality(routes) LOOP
            PERFORM ff._announce_work(routes[n], counts[n]);
        END LOOP;
    END IF;
    PERFORM ff._announce_due(due_at);
    IF made = how_many THEN
        RETURN QUERY SELECT i.at::integer, NULL::text, NULL::text, NULL::jsonb, 'created', NULL::text,
            CASE WHEN i.delay > now THEN delayed ELSE waiting END, now
            FROM unnest(p_ids, p_delays) WITH ORDINALITY AS i(id, delay, at);
        RETURN;
    END IF;
    -- The others one by one, in their order.
    FOR item IN
        SELECT i.at::integer AS at, i.shape, i.key, i.delay, e.seq IS NOT NULL AS is_made
        FROM unnest(seqs, p_ids, p_shapes, p_keys, p_delays) WITH ORDINALITY AS i(seq, id, shape, key, delay, at)
        LEFT JOIN ff.execution e ON e.seq = i.seq AND e.id = i.id
        ORDER BY i.at
    LOOP
        at := item.at;
        code := NULL; message := NULL; details := NULL;
        status := 'created'; execution_id := NULL; public_state := NULL; created_at_ms := NULL;
        IF item.at = ANY (taken) THEN
            code := 'key_taken';
            status := NULL;
        ELSIF NOT item.is_made THEN
            IF item.at = ANY (keyed) THEN
                -- Its id was known after all.
                DELETE FROM ff.idempotency k
                    WHERE k.namespace = item.shape::jsonb ->> 'namespace' AND k.key = item.key;
            END IF;
            SELECT o.code, o.message, o.details, o.status, o.execution_id, o.public_state, o.created_at_ms
                INTO code, message, details, status, execution_id, public_state, created_at_ms
                FROM ff._create_one(now, at, seqs, p_ids, p_partitions, p_shapes, p_priorities, p_digests,
                    p_documents, p_input_types, p_inputs, p_tags, p_keys, p_delays, p_deadlines, p_turns) o;
        END IF;
        IF status = 'created' THEN
            public_state := CASE WHEN item.delay > now THEN delayed ELSE waiting END;
            created_at_ms := now;
        END IF;
        RETURN NEXT;
    END LOOP;
END
$$;
