-- Repeated creates.

-- name: is_known
SELECT 1 FROM execution WHERE uuid = ?;

-- name: find_key
SELECT execution_id, digest, expires_at_ms FROM idempotency WHERE namespace = ? AND key = ?;

-- name: remember_key
INSERT INTO idempotency (namespace, key, execution_id, digest, expires_at_ms) VALUES (?, ?, ?, ?, ?)
ON CONFLICT (namespace, key) DO UPDATE SET
    execution_id = excluded.execution_id, digest = excluded.digest, expires_at_ms = excluded.expires_at_ms;

-- name: keys
SELECT namespace, key, execution_id, digest, expires_at_ms FROM idempotency
WHERE (namespace, key) > (?, ?) ORDER BY namespace, key LIMIT ?;

-- name: records
-- The uuids are one blob, 16 bytes each, and the JSON array has their offsets in it.
SELECT e.uuid, e.record FROM json_each(:offsets) AS at CROSS JOIN execution AS e ON e.uuid = substr(:uuids, at.value, 16);
