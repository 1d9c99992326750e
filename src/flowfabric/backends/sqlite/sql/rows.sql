-- Loading one execution and what belongs to it.

-- name: find
SELECT e.seq, e.route_id, d.definition, e.record
FROM execution AS e JOIN definition AS d ON d.seq = e.seq
WHERE e.uuid = ?;

-- name: load_seq
SELECT e.route_id, d.definition, e.record
FROM execution AS e JOIN definition AS d ON d.seq = e.seq
WHERE e.seq = ?;

-- name: load_input
SELECT input_type, input FROM definition WHERE seq = ?;

-- name: load_result
SELECT content_type, data FROM result WHERE seq = ?;

-- name: load_former
SELECT record FROM attempt WHERE seq = ? AND attempt_id = ?;

-- name: load_attempts
SELECT record FROM attempt WHERE seq = ? AND attempt_index >= ? ORDER BY attempt_index LIMIT ?;

-- name: load_document
SELECT data FROM document WHERE seq = ? AND kind = ? AND key = ?;

-- name: load_two_documents
SELECT seq, kind, key, data FROM document WHERE seq = ? AND kind = ? AND key = ?
UNION ALL
SELECT seq, kind, key, data FROM document WHERE seq = ? AND kind = ? AND key = ?;

-- JSON lists: row numbers, pairs of kind and key, and kinds that are read whole.
-- name: load_documents
SELECT d.seq, d.kind, d.key, d.data
FROM json_each(:named) AS w CROSS JOIN json_each(:seqs) AS s CROSS JOIN document AS d
WHERE d.seq = s.value AND d.kind = json_extract(w.value, '$[0]') AND d.key = json_extract(w.value, '$[1]')
UNION ALL
SELECT d.seq, d.kind, d.key, d.data
FROM json_each(:kinds) AS w CROSS JOIN json_each(:seqs) AS s CROSS JOIN document AS d
WHERE d.seq = s.value AND d.kind = w.value;

-- name: load_stream
SELECT record FROM stream WHERE seq = ? AND attempt_index = ?;
