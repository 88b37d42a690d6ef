# Three stateless servers on one PostgreSQL, to try a data engine. Build the image (see
# Containerfile), then:
#   VAYLIX_PASSWORD=... DATABASE_PASSWORD=... docker compose -f deploy/compose.engine.yaml up
# Containers on the network of this file need only vaylix://vaylix, a name of all servers. On this
# machine, `docker compose -f deploy/compose.engine.yaml ps` shows the port of each.
# `up --scale vaylix=5` adds servers. A server's own volume has its audit log, but no key or user.
# VAYLIX_PASSWORD is the administrator's first password; change it with ALTER USER.
services:
  vaylix:
    image: vaylix
    pull_policy: never
    restart: unless-stopped
    stop_grace_period: 15s
    deploy:
      replicas: 3
    # A server refuses logins until the database answers.
    depends_on: [database]
    environment:
      VAYLIX_DATA_ENGINE: postgres
      VAYLIX_DATA_ENGINE_URL: postgresql://vaylix@database/vaylix
      VAYLIX_SHARE_USERS: "true"
      # Audit records outlast a server with a remote logging driver, or with syslog+tls://HOST.
      VAYLIX_AUDIT_SINK: stdout
      VAYLIX_PASSWORD: ${VAYLIX_PASSWORD:?give the administrator a password}
      PGPASSWORD: ${DATABASE_PASSWORD:?give the database a password}
    ports: ["127.0.0.1::9173"]
  database:
    image: docker.io/library/postgres:15
    restart: unless-stopped
    environment:
      POSTGRES_USER: vaylix
      POSTGRES_PASSWORD: ${DATABASE_PASSWORD:?give the database a password}
    volumes: ["database:/var/lib/postgresql/data"]

volumes:
  database:
