-- Listing and counting executions. All pages take: $1 the row number after which they start, $2 how many entries may be
-- looked at, $3 how many are shown, $4 and $5 the lowest and highest uuid, $6 namespace, $7 lane, $8 kind, $9 states, $10
-- and $11 the instants of creation, $12 the key of a tag and $13 its value, $14 the category of the failure, $15 the creator
-- as definitions have it. They are written for the newest first; the other way round `<` and `DESC` are turned.

-- name: page
-- One state of the store: what was looked at, and what of it is shown. Nothing shown is one row without an execution.
SELECT b.*, p.*
FROM (
    SELECT min(seq) AS lowest, max(seq) AS highest, count(*) AS looked_at,
        (SELECT created_at_ms FROM ff.execution WHERE seq = min(x.seq)) AS lowest_ms,
        (SELECT created_at_ms FROM ff.execution WHERE seq = max(x.seq)) AS highest_ms
    FROM (SELECT seq FROM ff.execution WHERE seq < $1 ORDER BY seq DESC LIMIT $2) AS x
) AS b
LEFT JOIN LATERAL (
    SELECT e.*, d.document
    FROM (SELECT * FROM ff.execution WHERE seq < $1 ORDER BY seq DESC LIMIT $2) AS e
    CROSS JOIN LATERAL (SELECT document FROM ff.definition WHERE seq = e.seq OFFSET 0) AS d
    WHERE ff._is_wanted(e, $4, $5, $6, $7, $8, $9, $10, $11, $12, $13, $14)
        AND ($15::bytea IS NULL OR position($15 IN d.document) > 0)
    ORDER BY e.seq DESC
    LIMIT $3
) AS p ON true
ORDER BY p.seq DESC;

-- name: page_by_index
-- The same for a tag, or for states that have an index: only executions of these are looked at, but for what is ready or
-- held, of which the caller knows that there is little. What was lost and is ready again is in two indexes. Whatever has
-- ended has a timer, which most of what waits has not.
WITH route AS MATERIALIZED (
    SELECT id FROM ff.route
    WHERE ($6::text IS NULL OR namespace = $6) AND ($7::text IS NULL OR lane = $7) AND ($8::text IS NULL OR kind = $8)
), among AS MATERIALIZED (
    SELECT DISTINCT x.seq FROM (
        SELECT l.seq FROM unnest($9::text[]) AS s (state) CROSS JOIN LATERAL (
            SELECT seq FROM ff.listed WHERE state = s.state AND seq < $1 ORDER BY seq DESC LIMIT $2
        ) AS l
        WHERE num_nonnulls($6, $7, $8) = 0
        UNION ALL
        SELECT l.seq FROM unnest($9) AS s (state) CROSS JOIN route AS r CROSS JOIN LATERAL (
            SELECT seq FROM ff.listed WHERE state = s.state AND route_id = r.id AND seq < $1 ORDER BY seq DESC LIMIT $2
        ) AS l
        WHERE num_nonnulls($6, $7, $8) > 0
        UNION ALL
        SELECT y.seq FROM route AS r CROSS JOIN LATERAL (SELECT seq FROM ff.ready WHERE route_id = r.id OFFSET 0) AS y
        WHERE y.seq < $1 AND $9 && '{waiting,resumable}'
        UNION ALL
        SELECT seq FROM ff.agenda WHERE holder IS NOT NULL AND seq < $1 AND 'active' = ANY ($9)
        UNION ALL
        SELECT seq FROM ff.agenda WHERE lost_at_ms IS NOT NULL AND seq < $1 AND 'active' = ANY ($9)
        UNION ALL
        SELECT seq FROM (
            SELECT seq FROM ff.agenda WHERE seq < $1 AND $9 && '{completed,skipped}' ORDER BY seq DESC LIMIT $2
        ) AS a
        UNION ALL
        SELECT t.seq FROM (SELECT DISTINCT namespace FROM ff.route WHERE $6 IS NULL OR namespace = $6) AS r CROSS JOIN LATERAL (
            SELECT seq FROM ff.tag
            WHERE namespace = r.namespace AND name = $12 AND folded = ff._folded($13) AND seq < $1 ORDER BY seq DESC LIMIT $2
        ) AS t
        WHERE $9 IS NULL
    ) AS x
    ORDER BY x.seq DESC LIMIT $2
)
SELECT b.*, p.*
FROM (
    SELECT min(seq) AS lowest, max(seq) AS highest, count(*) AS looked_at,
        (SELECT created_at_ms FROM ff.execution WHERE seq = min(x.seq)) AS lowest_ms,
        (SELECT created_at_ms FROM ff.execution WHERE seq = max(x.seq)) AS highest_ms
    FROM among AS x
) AS b
LEFT JOIN LATERAL (
    SELECT e.*, d.document
    FROM (SELECT seq FROM among ORDER BY seq DESC) AS x
    CROSS JOIN LATERAL (SELECT * FROM ff.execution WHERE seq = x.seq OFFSET 0) AS e
    CROSS JOIN LATERAL (SELECT document FROM ff.definition WHERE seq = x.seq OFFSET 0) AS d
    WHERE ff._is_wanted(e, $4, $5, $6, $7, $8, $9, $10, $11, $12, $13, $14)
        AND ($15::bytea IS NULL OR position($15 IN d.document) > 0)
    ORDER BY x.seq DESC
    LIMIT $3
) AS p ON true
ORDER BY p.seq DESC;

-- name: page_by_prefix
SELECT e.*, d.document
FROM (SELECT * FROM ff.execution WHERE id BETWEEN $4::uuid AND $5::uuid AND seq < $1 ORDER BY id LIMIT $2) AS e
CROSS JOIN LATERAL (SELECT document FROM ff.definition WHERE seq = e.seq OFFSET 0) AS d
WHERE ff._is_wanted(e, $4, $5, $6, $7, $8, $9, $10, $11, $12, $13, $14)
    AND ($15::bytea IS NULL OR position($15 IN d.document) > 0)
ORDER BY e.seq DESC
LIMIT $3;

-- name: live
-- How many executions are ready and how many held or lost, each counted up to $1; $2 to $4: namespace, lane and kind.
SELECT (
    SELECT count(*) FROM (
        SELECT FROM ff.route AS r CROSS JOIN LATERAL (SELECT FROM ff.ready WHERE route_id = r.id LIMIT $1) AS y
        WHERE ($2::text IS NULL OR r.namespace = $2) AND ($3::text IS NULL OR r.lane = $3)
            AND ($4::text IS NULL OR r.kind = $4)
        LIMIT $1
    ) AS x
) AS ready, (
    SELECT count(*) FROM (
        SELECT FROM ff.agenda WHERE holder IS NOT NULL UNION ALL SELECT FROM ff.agenda WHERE lost_at_ms IS NOT NULL LIMIT $1
    ) AS x
) AS held;

-- name: counts
-- $1 to $3: namespace, lane and kind. Each live execution is in one of the indexes, and each that ended badly.
WITH route AS MATERIALIZED (
    SELECT id, lane, kind FROM ff.route
    WHERE ($1::text IS NULL OR namespace = $1) AND ($2::text IS NULL OR lane = $2) AND ($3::text IS NULL OR kind = $3)
)
SELECT g.state, r.lane, r.kind, sum(g.how_many)::bigint AS how_many, min(g.oldest_at_ms) AS oldest_at_ms
FROM (
    -- The place of a run with a fairness key may be hours ahead. It has waited since its last change at the latest.
    SELECT 'waiting' AS state, r.id AS route_id, y.how_many, least(y.oldest_at_ms, (
        SELECT last_mutation_at_ms FROM ff.execution WHERE seq = (
            SELECT seq FROM ff.ready WHERE route_id = r.id AND eligible_since_ms = y.oldest_at_ms
            ORDER BY rank, id LIMIT 1)
    )) AS oldest_at_ms
    FROM route AS r CROSS JOIN LATERAL (
        SELECT count(*) AS how_many, min(eligible_since_ms) AS oldest_at_ms FROM ff.ready WHERE route_id = r.id OFFSET 0
    ) AS y
    WHERE y.how_many > 0
    UNION ALL
    SELECT 'active', e.route_id, count(*), min(e.eligible_since_ms)
    FROM (
        SELECT seq FROM ff.agenda WHERE holder IS NOT NULL UNION ALL SELECT seq FROM ff.agenda WHERE lost_at_ms IS NOT NULL
    ) AS a
    CROSS JOIN LATERAL (SELECT * FROM ff.execution WHERE seq = a.seq OFFSET 0) AS e
    WHERE NOT ff._ready(e)
    GROUP BY e.route_id
    UNION ALL
    SELECT l.state, l.route_id, l.how_many, e.eligible_since_ms
    FROM (
        SELECT state, route_id, count(*) AS how_many, min(seq) AS oldest FROM ff.listed GROUP BY state, route_id
    ) AS l
    CROSS JOIN LATERAL (SELECT eligible_since_ms FROM ff.execution WHERE seq = l.oldest OFFSET 0) AS e
) AS g
JOIN route AS r ON r.id = g.route_id
GROUP BY g.state, r.lane, r.kind
ORDER BY g.state, r.lane, r.kind;

-- name: count_prefix
SELECT count(*) FROM (SELECT FROM ff.execution WHERE id BETWEEN $1::uuid AND $2::uuid LIMIT $3) AS x;

-- name: first_since
-- The row number from which on everything was created at an instant or later; halves the range until it is found.
WITH RECURSIVE search (low, high) AS (
    SELECT coalesce(min(seq), 0), coalesce(max(seq), 0) + 1 FROM ff.execution
    UNION ALL
    SELECT CASE WHEN m.is_later THEN s.low ELSE m.seq + 1 END, CASE WHEN m.is_later THEN m.seq ELSE s.high END
    FROM search AS s
    CROSS JOIN LATERAL (
        SELECT (s.low + s.high) / 2 AS seq, coalesce((
            SELECT e.created_at_ms >= $1 FROM ff.execution e WHERE e.seq <= (s.low + s.high) / 2
            ORDER BY e.seq DESC LIMIT 1
        ), false) AS is_later
    ) AS m
    WHERE s.low < s.high
)
SELECT high FROM search WHERE low = high LIMIT 1;

-- name: first_ready
-- The first that can be claimed of tasks in their lanes: $1 namespace, $2 lanes, $3 kinds, and $4 how many of each.
SELECT t.at, e.partition, e.id
FROM unnest($2::text[], $3::text[]) WITH ORDINALITY AS t (lane, kind, at)
CROSS JOIN LATERAL (
    SELECT y.seq FROM ff.route AS r CROSS JOIN LATERAL (
        SELECT seq FROM ff.ready WHERE route_id = r.id ORDER BY rank, eligible_since_ms, id LIMIT $4
    ) AS y
    WHERE r.lane = t.lane AND r.kind = t.kind AND ($1::text IS NULL OR r.namespace = $1)
    LIMIT $4
) AS f
JOIN ff.execution AS e ON e.seq = f.seq;
