-- The feed of changes.

-- name: until
SELECT changes_until_ms FROM store WHERE id = 1;

-- name: keep_writing
UPDATE store SET changes_until_ms = ? WHERE id = 1;

-- name: begin_after
UPDATE store SET changes_after = ? WHERE id = 1;

-- name: bounds
SELECT changes_after, event_id FROM store WHERE id = 1;

-- name: has_feed
SELECT count(*) FROM pragma_table_info('store') WHERE name = 'changes_after';

-- name: begin_anew
UPDATE store SET event_id = max(event_id, ?), changes_after = max(event_id, ?) WHERE id = 1;

-- name: insert
INSERT INTO change (id, at_ms, uuid, partition, name) VALUES (?, ?, ?, ?, ?);

-- name: page
SELECT c.id, c.at_ms, c.uuid, c.partition, c.name, d.definition, e.record
FROM change AS c
LEFT JOIN execution AS e ON e.uuid = c.uuid
LEFT JOIN definition AS d ON d.seq = e.seq
WHERE c.id > ? ORDER BY c.id LIMIT ?;

-- name: oldest_kept
SELECT id FROM change ORDER BY id DESC LIMIT 1 OFFSET ?;

-- name: trim
DELETE FROM change WHERE id IN (SELECT id FROM change WHERE id <= ? ORDER BY id LIMIT ?);
