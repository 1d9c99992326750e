-- Routes and the defaults of kinds.

-- name: published
SELECT namespace, kind, defaults FROM ff.kind_default;

-- name: task
SELECT defaults FROM ff.kind_default WHERE namespace = $1 AND kind = $2;

-- name: routes
-- With the latest one that is known.
SELECT id, namespace, lane, kind, required, revision FROM ff.route WHERE revision >= $1 ORDER BY revision;
