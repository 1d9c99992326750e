-- Reading leases.

-- name: input
SELECT d.seq, d.input FROM ff.definition d WHERE d.seq = ANY ($1::bigint[])

-- name: lane_state
SELECT l.state FROM ff.lane l WHERE l.lane = $1

-- name: grantable
SELECT y.id, e.partition
FROM unnest($1::integer[]) AS x (route_id)
JOIN ff.route o ON o.id = x.route_id
LEFT JOIN ff.lane l ON l.lane = o.lane
CROSS JOIN LATERAL (
    SELECT r.id, r.seq, r.rank, r.eligible_since_ms FROM ff.ready r
    WHERE r.route_id = x.route_id
    ORDER BY r.rank, r.eligible_since_ms, r.id
    LIMIT $2
) y
JOIN ff.execution e ON e.seq = y.seq
WHERE coalesce(l.state, 'active') IN (@LANE_ACCEPTS_CLAIMS@)
ORDER BY y.rank, y.eligible_since_ms, y.id
LIMIT $2

-- name: newest_route
SELECT coalesce(max(r.revision), 0) FROM ff.route r

-- name: lost
SELECT a.lost_at_ms, a.id, e.partition, e.namespace, e.lease_id, e.lease_epoch, e.worker_instance, e.attempt_index,
    e.lost_reason, e.lost_at_ms IS NOT DISTINCT FROM a.lost_at_ms AS is_current
FROM (
    SELECT g.seq, g.id, g.lost_at_ms FROM ff.agenda g
    WHERE g.lost_at_ms IS NOT NULL AND (g.lost_at_ms, g.id) > ($1::bigint, $2::uuid)
    ORDER BY g.lost_at_ms, g.id
    LIMIT $3
) a
JOIN ff.execution e ON e.seq = a.seq
ORDER BY a.lost_at_ms, a.id

-- name: history
SELECT v.*
FROM ff.execution e
LEFT JOIN LATERAL (
    SELECT * FROM ff.event y
    WHERE y.seq = e.seq AND y.n > greatest($3::bigint, e.history_count - @HISTORY_KEPT@)
    ORDER BY y.n
    LIMIT $4
) v ON true
WHERE e.partition = $1 AND e.id = $2
ORDER BY v.n

-- name: reroute
-- Move a run to another route under its lease: no index by route has it then. A full lane has no id for the route.
WITH target AS MATERIALIZED (
    SELECT ff._route($4, $5, $6, $7, $8, ff.now_ms()) AS id
), moved AS (
    UPDATE ff.execution e SET route_id = t.id, route = $6 FROM target t
    WHERE e.partition = $1 AND e.id = $2 AND e.vector = @LEASED@ AND e.lease_id = $3 AND t.id IS NOT NULL
    RETURNING e.seq
)
UPDATE ff.definition d SET document = $9 FROM moved m WHERE d.seq = m.seq RETURNING d.seq;
