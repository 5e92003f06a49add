# Three nodes with TLS on one machine, with the image of the Containerfile. To create the cluster:
#
#     docker compose run --rm certificate cluster
#     docker compose up --detach
#     docker compose exec node1 dqlite init
#
# Later starts need only `up`. This file never runs `dqlite init`, so nodes that have lost their volumes wait,
# and do not come back as an empty cluster. Services of this project reach the nodes at
# node1:9001,node2:9001,node3:9001.
name: dqlite

x-node: &node
  image: dqlite
  pull_policy: never
  # Each node takes the entry with its host name.
  command: [serve, "--cluster=node1:9001,node2:9001,node3:9001"]
  # As variables, these also serve commands such as: docker compose exec node1 dqlite status
  environment:
    DQLITE_CERT: /tls/cluster.crt
    DQLITE_KEY: /tls/cluster.key
    DQLITE_SERVERS: node1:9001,node2:9001,node3:9001
  healthcheck:
    test: [CMD, /usr/bin/dqlite, probe]
    interval: 5s
    timeout: 5s
    retries: 3
    start_period: 60s
  # The handover may take 16 s, and the stop 20 s.
  stop_grace_period: 60s
  restart: unless-stopped
  read_only: true
  # SQLite sorts large results there.
  tmpfs: ["/tmp:mode=1777"]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

services:
  node1:
    <<: *node
    hostname: node1
    volumes: ["node1:/data", "tls:/tls:ro"]
  node2:
    <<: *node
    hostname: node2
    volumes: ["node2:/data", "tls:/tls:ro"]
  node3:
    <<: *node
    hostname: node3
    volumes: ["node3:/data", "tls:/tls:ro"]
  # Runs `dqlite certificate` in the volume tls. Because of its profile, `up` does not start it.
  certificate:
    image: dqlite
    pull_policy: never
    profiles: [tools]
    entrypoint: [/usr/bin/dqlite, certificate]
    # A volume that is mounted there belongs to the image's user.
    working_dir: /data
    volumes: ["tls:/data"]
    network_mode: none

volumes:
  # Has the cluster's key, so never give it to an application.
  tls:
  node1:
  node2:
  node3:
