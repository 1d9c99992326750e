-- Runs that are copied from another store. Only the owner of the tables may write them.

-- name: place
WITH made AS (
    INSERT INTO ff.execution
    SELECT r.* FROM jsonb_populate_record(NULL::ff.execution, $1::jsonb || jsonb_build_object(
        'seq', nextval('ff.execution_seq'),
        'route_id', ff._route($1::jsonb ->> 'namespace', $1::jsonb ->> 'lane', $1::jsonb ->> 'route', $1::jsonb ->> 'kind',
            ARRAY(SELECT jsonb_array_elements_text($1::jsonb -> 'required')), ff.now_ms())
    )) AS r
    ON CONFLICT (id) DO NOTHING
    RETURNING seq
)
INSERT INTO ff.definition (seq, digest, document, input_type, input)
SELECT m.seq, $2::text, $3::bytea, $4::text, $5::bytea FROM made m;

-- name: remember_key
INSERT INTO ff.idempotency (namespace, key, partition, id, digest, expires_at_ms)
VALUES ($1::text, $2::text, $3::integer, $4::uuid, $5::text, $6::bigint)
ON CONFLICT (namespace, key) DO UPDATE SET
    partition = excluded.partition, id = excluded.id, digest = excluded.digest, expires_at_ms = excluded.expires_at_ms;

-- name: keys
SELECT k.namespace, k.key, k.partition, k.id, k.digest, k.expires_at_ms FROM ff.idempotency k
WHERE (k.namespace, k.key) > ($1::text COLLATE "C", $2::text COLLATE "C") ORDER BY k.namespace, k.key LIMIT $3::integer;

-- name: drop_stream
DELETE FROM ff.stream s USING ff.execution e WHERE e.id = $1::uuid AND s.seq = e.seq AND s.attempt_index = $2::integer;

-- name: put_stream
INSERT INTO ff.stream
SELECT r.* FROM ff.execution e, jsonb_populate_record(NULL::ff.stream, $2::jsonb || jsonb_build_object('seq', e.seq)) AS r
WHERE e.id = $1::uuid;

-- name: drop_frames
DELETE FROM ff.frame f USING ff.execution e WHERE e.id = $1::uuid AND f.seq = e.seq AND f.attempt_index = $2::integer;

-- name: put_frames
INSERT INTO ff.frame (
    seq, attempt_index, ms, frame_seq, sequence, mode, frame_type, content_type, correlation_id, ttl_ms, summary_version,
    payload
)
SELECT e.seq, $2::integer, f.*
FROM ff.execution e, unnest(
    $3::bigint[], $4::bigint[], $5::bigint[], $6::text[], $7::text[], $8::text[], $9::text[], $10::bigint[], $11::bigint[],
    $12::bytea[]
) AS f
WHERE e.id = $1::uuid
ON CONFLICT DO NOTHING;

-- name: stamps
SELECT e.id::text, e.last_mutation_at_ms, e.history_count, e.retention_due_at_ms FROM ff.execution e
WHERE e.id = ANY ($1::uuid[]) AND e.vector IN (@TERMINAL@) AND e.settle_at_ms IS NULL;
