# Adds a continuous backup to S3 to compose.yaml. In this folder, make the key, and keep a copy elsewhere:
#   (umask 077 && openssl rand -hex 32 >backup.key) && sudo chown 65532 backup.key
# Without root, use `podman unshare chown`. Set VAYLIX_BACKUP_URL=s3://BUCKET/PREFIX, and put
# AWS_ACCESS_KEY_ID=... and the other variables of the bucket into the file s3.env. Then:
#   podman-compose -f compose.yaml -f compose.backup.yaml up
# To restore into the empty volume of a, use the same two files and, in place of `up`:
#   run --rm --entrypoint vaylix a backup restore --target-dir /var/lib/vaylix
# Then start all nodes, and join b and c at b:9173 and c:9173: see
# "All machines are lost" in docs/guide/backup.md.
x-backup: &backup
  env_file: [s3.env]
  environment:
    VAYLIX_BACKUP_URL: ${VAYLIX_BACKUP_URL:?name a bucket, as s3://BUCKET/PREFIX}
    VAYLIX_BACKUP_KEY_FILE: /run/secrets/backup-key
  secrets: [backup-key]

services:
  a: *backup
  b: *backup
  c: *backup
  # Compose has no timers, so the daily check is a health check: `ps` shows when it has failed.
  verify:
    <<: *backup
    image: vaylix
    pull_policy: never
    depends_on: [a]
    restart: unless-stopped
    init: true
    command: [sleep, infinity]
    healthcheck:
      test: [CMD, vaylix, backup, verify]
      start_period: 10m
      interval: 24h
      timeout: 6h
      retries: 1

secrets:
  backup-key:
    file: backup.key
