-- Looking over many executions. $1 to $3: namespace, lane and kind; $4: the minute since 1970 from which on it counts.

-- name: counts
-- What ended by slice of $5 minutes and by kind: how many, and how many of them failed.
WITH route AS MATERIALIZED (
    SELECT id, kind FROM ff.route
    WHERE ($1::text IS NULL OR namespace = $1) AND ($2::text IS NULL OR lane = $2) AND ($3::text IS NULL OR kind = $3)
)
SELECT (x.minute - $4::bigint) / $5::bigint AS slice, r.kind, sum(x.ended)::bigint AS ended, sum(x.failed)::bigint AS failed
FROM (
    -- In the order of the index, nothing has to be sorted.
    SELECT o.id AS route_id, c.minute, c.ended, 0 AS failed
    FROM route AS o CROSS JOIN LATERAL (
        SELECT minute, count(*) AS ended FROM ff.ended WHERE route_id = o.id AND minute >= $4 GROUP BY minute
    ) AS c
    UNION ALL
    SELECT route_id, minute, 0, count(*) FROM ff.ended WHERE has_failed AND minute >= $4 GROUP BY minute, route_id
) AS x
JOIN route AS r ON r.id = x.route_id
GROUP BY 1, 2;

-- name: times
-- How long the latest $5 of each kind took that succeeded, and the one that took longest.
WITH route AS MATERIALIZED (
    SELECT id, kind FROM ff.route
    WHERE ($1::text IS NULL OR namespace = $1) AND ($2::text IS NULL OR lane = $2) AND ($3::text IS NULL OR kind = $3)
)
SELECT t.kind, t.took_ms, e.partition, e.id::text
FROM (
    SELECT k.kind, array_agg(x.took_ms) AS took_ms, (array_agg(x.seq ORDER BY x.took_ms DESC, x.seq DESC))[1] AS longest
    FROM (SELECT DISTINCT kind FROM route) AS k
    CROSS JOIN LATERAL (
        SELECT c.took_ms, c.seq
        FROM route AS o CROSS JOIN LATERAL (
            SELECT minute, seq, took_ms FROM ff.ended WHERE route_id = o.id AND minute >= $4::bigint AND took_ms IS NOT NULL
            ORDER BY minute DESC, seq DESC LIMIT $5
        ) AS c
        WHERE o.kind = k.kind ORDER BY c.minute DESC, c.seq DESC LIMIT $5
    ) AS x
    GROUP BY k.kind
) AS t
JOIN ff.execution AS e ON e.seq = t.longest;

-- name: failures
-- The latest $5 that failed.
SELECT e.partition, e.id::text, e.namespace, e.kind, e.completed_at_ms, e.failure
FROM (
    SELECT seq FROM ff.ended
    WHERE has_failed AND minute >= $4::bigint AND (num_nonnulls($1::text, $2::text, $3::text) = 0 OR route_id IN (
        SELECT id FROM ff.route
        WHERE ($1 IS NULL OR namespace = $1) AND ($2 IS NULL OR lane = $2) AND ($3 IS NULL OR kind = $3)
    ))
    ORDER BY minute DESC, route_id DESC, seq DESC LIMIT $5
) AS x
JOIN ff.execution AS e ON e.seq = x.seq;

-- name: tags
-- Tags whose name or value begins with $2, or those of the name $2 whose value begins with $3, without letter case: at most
-- $4 are looked at, and the latest $5 told. They are found by steps from each to the next. $1 is the namespace.
WITH RECURSIVE named AS (
    (SELECT namespace, name FROM ff.tag WHERE namespace >= coalesce($1::text, '') ORDER BY namespace, name LIMIT 1)
    UNION ALL
    SELECT n.namespace, n.name
    FROM named AS p CROSS JOIN LATERAL (
        SELECT namespace, name FROM ff.tag WHERE (namespace, name) > (p.namespace, p.name) ORDER BY namespace, name LIMIT 1
    ) AS n
    WHERE $1 IS NULL OR p.namespace = $1
), sought AS (
    -- $6 is the value as it was typed: stored values keep the letters that `_folded` does not know.
    SELECT DISTINCT namespace, name, CASE WHEN $3::text IS NULL AND starts_with(name, $2::text) THEN '' ELSE b END AS beginning
    FROM named, unnest(ARRAY[coalesce($3, $2), ff._folded($6::text)]) AS b
    WHERE ($1 IS NULL OR namespace = $1) AND ($3 IS NULL OR name = $2)
), found AS (
    SELECT s.*, v.folded
    FROM sought AS s CROSS JOIN LATERAL (
        SELECT folded FROM ff.tag WHERE namespace = s.namespace AND name = s.name AND folded >= s.beginning
        ORDER BY folded LIMIT 1
    ) AS v
    WHERE starts_with(v.folded, s.beginning)
    UNION ALL
    SELECT f.namespace, f.name, f.beginning, v.folded
    FROM found AS f CROSS JOIN LATERAL (
        SELECT folded FROM ff.tag WHERE namespace = f.namespace AND name = f.name AND folded > f.folded
        ORDER BY folded LIMIT 1
    ) AS v
    WHERE starts_with(v.folded, f.beginning)
), latest AS (
    SELECT l.name, l.folded, array_agg(l.namespace) AS namespaces, max(l.seq) AS seq, sum(count(*)) OVER ()::bigint AS looked_at
    FROM (
        SELECT f.*, (
            SELECT seq FROM ff.tag WHERE namespace = f.namespace AND name = f.name AND folded = f.folded
            ORDER BY seq DESC LIMIT 1
        ) AS seq
        FROM (SELECT namespace, name, folded FROM found LIMIT $4) AS f
    ) AS l
    GROUP BY l.name, l.folded ORDER BY max(l.seq) DESC LIMIT $5
)
SELECT l.looked_at, l.name, c.value, c.how_many, e.partition, e.id::text, e.created_at_ms
FROM latest AS l CROSS JOIN LATERAL (
    SELECT t.value, count(*) AS how_many, max(t.seq) AS seq
    FROM unnest(l.namespaces) AS n (namespace) CROSS JOIN LATERAL (
        SELECT value, seq FROM ff.tag WHERE namespace = n.namespace AND name = l.name AND folded = l.folded
        ORDER BY seq DESC LIMIT @PAGE_MAX@
    ) AS t
    GROUP BY t.value
) AS c
JOIN ff.execution AS e ON e.seq = c.seq
ORDER BY c.seq DESC;
