-- Appending frames and trimming old ones.

-- name: insert_frame
INSERT INTO frame (
    seq, attempt_index, ms, frame_seq, sequence, mode, frame_type, content_type, correlation_id, ttl_ms,
    summary_version, payload
) VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?);

-- name: oldest
SELECT ms, frame_seq FROM frame WHERE seq = ? AND attempt_index = ? AND mode = ? ORDER BY ms, frame_seq LIMIT ?;

-- name: oldest_few
SELECT ms, frame_seq FROM frame INDEXED BY frame_few
WHERE seq = ? AND attempt_index = ? AND mode = ? AND mode <> 'durable' ORDER BY ms, frame_seq LIMIT ?;

-- name: delete_frame
DELETE FROM frame WHERE seq = ? AND attempt_index = ? AND ms = ? AND frame_seq = ?;

-- name: all
SELECT
    ms, frame_seq, mode, sequence, frame_type, content_type, correlation_id, ttl_ms, summary_version, payload
FROM frame
WHERE seq = ? AND attempt_index = ? AND (ms, frame_seq) > (?, ?) AND (ms, frame_seq) <= (?, ?)
ORDER BY ms, frame_seq LIMIT ?;

-- name: lossless
SELECT
    ms, frame_seq, mode, sequence, frame_type, content_type, correlation_id, ttl_ms, summary_version, payload
FROM frame
WHERE seq = ? AND attempt_index = ? AND (ms, frame_seq) > (?, ?) AND (ms, frame_seq) <= (?, ?)
    AND mode <> 'best_effort'
ORDER BY ms, frame_seq LIMIT ?;
