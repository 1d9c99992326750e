-- Reading the feed of changes.

-- name: page
-- After number $1 at most $2, each with its execution as it is now. `is_settled`: no smaller number will come. A transaction
-- far ahead is one of another server, from which the store was restored. Without a change there is one row that says where
-- they begin. `is_known`: number $1 is of this feed, and not one that a failover has lost.
SELECT f.after, $1::bigint = f.after OR EXISTS (SELECT FROM ff.change WHERE number = $1) AS is_known, c.*
FROM (SELECT coalesce(max(after), 0) AS after FROM ff.feed) AS f
LEFT JOIN LATERAL (
    SELECT
        x.number AS change_number, x.at_ms AS change_at_ms, x.id AS change_id, x.partition AS change_partition,
        x.name AS change_name,
        x.horizon <= pg_snapshot_xmin(pg_current_snapshot())
            OR x.horizon::text::bigint > pg_snapshot_xmax(pg_current_snapshot())::text::bigint + 1000000 AS is_settled,
        e.*, d.document
    FROM (SELECT * FROM ff.change WHERE number > greatest($1::bigint, f.after) ORDER BY number LIMIT $2) AS x
    -- Row by row: for a page of this size, the planner would read both tables whole.
    LEFT JOIN LATERAL (SELECT * FROM ff.execution WHERE id = x.id LIMIT 1) AS e ON true
    LEFT JOIN LATERAL (SELECT document FROM ff.definition WHERE seq = e.seq LIMIT 1) AS d ON true
) AS c ON true
ORDER BY c.change_number;

-- name: horizon
SELECT ff._horizon()::text;

-- name: is_past
-- Whether all transactions before one have ended.
SELECT pg_snapshot_xmin(pg_current_snapshot()) >= $1::text::xid8;
