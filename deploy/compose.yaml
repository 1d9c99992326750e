# A server, two workers and Postgres on one machine. In the root of a checkout, with your tasks in app.py there:
#   mkdir -m 700 secrets && openssl rand -hex 24 >secrets/postgres && openssl rand -hex 24 >secrets/token
#   chmod 600 secrets/* && export FLOWFABRIC_USER="$(id -u):$(id -g)"
#   docker compose --file deploy/compose.yaml --project-directory . up --build
# Containers run as you, since only you can read the secrets.
name: flowfabric

services:
  postgres:
    image: postgres:17
    environment:
      POSTGRES_USER: flowfabric
      POSTGRES_DB: flowfabric
      POSTGRES_PASSWORD_FILE: /run/secrets/postgres
    secrets: [postgres]
    volumes: [store:/var/lib/postgresql/data]
    healthcheck:
      test: [CMD, pg_isready, --username=flowfabric]
      interval: 5s
      retries: 12
    stop_grace_period: 60s
    restart: unless-stopped

  server:
    image: &image flowfabric
    build: &build
      context: .
      dockerfile: deploy/Dockerfile
    user: &user ${FLOWFABRIC_USER:-1000:1000}
    command: [serve]
    environment:
      FF_STORE: postgresql://flowfabric@postgres:5432/flowfabric
      FF_PASSWORD_FILE: /run/secrets/postgres
      FF_API_TOKEN_FILE: /run/secrets/token
    secrets: [postgres, token]
    ports: ["127.0.0.1:9090:9090"]
    depends_on:
      postgres: { condition: service_healthy }
    healthcheck:
      test: [CMD, python, -c, "import urllib.request as r; r.urlopen('http://127.0.0.1:9090/readyz', timeout=4)"]
      interval: 10s
      start_period: 30s
    stop_grace_period: 60s
    restart: unless-stopped

  worker:
    image: *image
    build: *build
    user: *user
    command: [worker, /app/app.py]
    # Reaps the processes that tasks leave behind.
    init: true
    environment:
      FLOWFABRIC_URL: http://server:9090
      FLOWFABRIC_TOKEN_FILE: /run/secrets/token
    secrets: [token]
    volumes: ["./app.py:/app/app.py:ro"]
    depends_on:
      server: { condition: service_healthy }
    deploy: { replicas: 2 }
    # The drain timeout, 30 s, and some more to report.
    stop_grace_period: 75s
    restart: unless-stopped

secrets:
  postgres: { file: ./secrets/postgres }
  token: { file: ./secrets/token }

volumes:
  store:
