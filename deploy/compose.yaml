# Three nodes on one machine, to try a cluster:
#   VAYLIX_PASSWORD=... VAYLIX_REPLICATION_PASSWORD=... podman-compose -f deploy/compose.yaml up
# `docker compose` works, too. The second password admits nodes, and is for no client.
# Any node serves any request. Containers on the network of this file need only vaylix://vaylix,
# a name of all three. On this machine any one port will do; this URL survives the loss of a node:
#   vaylix://127.0.0.1:9173,127.0.0.1:9174,127.0.0.1:9175
# Redis clients name one node, since each has its own script cache: redis://vaylix:PASSWORD@a:6379
# there, and on this machine one of the ports 6380 to 6382, which leave 6379 to a Redis:
#   redis-cli -p 6380 -a PASSWORD
# compose.backup.yaml adds a continuous backup.
x-node: &node
  image: vaylix
  # Service a builds it; it is in no registry.
  pull_policy: never
  restart: unless-stopped
  stop_grace_period: 15s
  networks:
    default:
      aliases: [vaylix]

x-environment: &environment
  VAYLIX_CLUSTER_PEERS: a@a:9173,b@b:9173,c@c:9173
  VAYLIX_LISTEN: resp=0.0.0.0:6379
  VAYLIX_PASSWORD: ${VAYLIX_PASSWORD:?give all nodes one password}
  VAYLIX_REPLICATION_PASSWORD: ${VAYLIX_REPLICATION_PASSWORD:?give all nodes a second password, which admits nodes}

services:
  a:
    <<: *node
    pull_policy: build
    build:
      context: ..
      dockerfile: deploy/Containerfile
    environment:
      <<: *environment
      VAYLIX_NODE_ID: a
    ports: ["127.0.0.1:9173:9173", "127.0.0.1:6380:6379"]
    volumes: ["a:/var/lib/vaylix"]
  b:
    <<: *node
    environment:
      <<: *environment
      VAYLIX_NODE_ID: b
    ports: ["127.0.0.1:9174:9173", "127.0.0.1:6381:6379"]
    volumes: ["b:/var/lib/vaylix"]
  c:
    <<: *node
    environment:
      <<: *environment
      VAYLIX_NODE_ID: c
    ports: ["127.0.0.1:9175:9173", "127.0.0.1:6382:6379"]
    volumes: ["c:/var/lib/vaylix"]

networks:
  default: {}

volumes:
  a:
  b:
  c:
