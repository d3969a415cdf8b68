# A host with PostgreSQL. Generate the secrets once, and keep the file:
#
#   (umask 077; set -C; for name in POSTGRES_PASSWORD ADMIN_TOKEN CREDENTIALS_KEY; do
#     echo "$name=$(openssl rand -hex 32)"; done > .env)
#   docker compose up --wait
name: forebay

services:
  forebay:
    build:
      context: ../..
      dockerfile: host/deploy/Containerfile
    command: [serve, --data, /var/lib/forebay, --secrets, /run/secrets, --wait-for-database]
    environment:
      FOREBAY_CONFIG: /etc/forebay/forebay.toml
      FOREBAY_ADMIN_TOKEN: ${ADMIN_TOKEN:?see the top of compose.yaml}
      FOREBAY_DATABASE_URL: postgres://forebay:${POSTGRES_PASSWORD}@postgres:5432/forebay?sslmode=disable
      # Every host must use the same object store, so it has a volume of its own. For hosts on several machines, set
      # these in .env to a bucket (s3://BUCKET?region=REGION&endpoint=URL) and its key.
      FOREBAY_OBJECTS_LOCATION: ${FOREBAY_OBJECTS_LOCATION:-/var/lib/forebay-objects}
      FOREBAY_OBJECTS_ACCESS_KEY_ID:
      FOREBAY_OBJECTS_SECRET_ACCESS_KEY:
      # Set this in .env to export traces.
      OTEL_EXPORTER_OTLP_ENDPOINT:
    secrets:
      # With `uid` or `gid`, Debian 12's Docker cannot start the container. So root owns the file, and all users of
      # the container may read it. The host is the only one.
      - { source: credentials-key, target: /run/secrets/credentials.key }
    volumes:
      - ./forebay.toml:/etc/forebay/forebay.toml:ro
      # A further host is a copy of this service with its own data volume and ports.
      - data:/var/lib/forebay
      - objects:/var/lib/forebay-objects
    ports:
      - "8080:8080"
      - "127.0.0.1:8081:8081"
    healthcheck:
      test: [CMD, curl, --fail, --silent, --noproxy, "*", "http://127.0.0.1:8081/readyz"]
      interval: 5s
      start_period: 5m
    depends_on:
      postgres: { condition: service_healthy }
    restart: unless-stopped
    # Must exceed the sum of the longest write (900 s), shutdown.timeout_seconds (25) and a slow token refresh (130 s).
    stop_grace_period: 1060s
    ulimits:
      nofile: 65536
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]

  postgres:
    image: postgres:15
    environment:
      POSTGRES_USER: forebay
      POSTGRES_PASSWORD: ${POSTGRES_PASSWORD:?see the top of compose.yaml}
    volumes:
      - postgres:/var/lib/postgresql/data
    healthcheck:
      # Uses TCP, because the temporary server of the first start answers on the socket.
      test: [CMD, pg_isready, --host, 127.0.0.1, --username, forebay]
      interval: 2s
      start_period: 5m
    restart: unless-stopped

secrets:
  credentials-key:
    environment: CREDENTIALS_KEY

volumes:
  data:
  objects:
  postgres:
