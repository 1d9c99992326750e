-- The other connections to this database. Addresses are shown to the same role, and to those that may see everything.

-- name: look_again
SELECT pg_stat_clear_snapshot();

-- name: connected
SELECT application_name AS name, coalesce(host(client_addr) || ':' || client_port, 'an unknown address') AS address,
    current_setting('port')::integer AS server_port
FROM pg_catalog.pg_stat_activity
WHERE datname = current_database() AND pid <> pg_backend_pid() AND application_name LIKE 'flowfabric%';
