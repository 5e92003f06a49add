# An unchanged Gitea with its database in a cluster. The mount runs on the host, as dqlite-mount.service does
# with MOUNT_DIR=/mnt/gitea/dqlite and DQLITE_OWNER=1000:1000, or by hand:
#
#     sudo mkdir -p /mnt/gitea/dqlite
#     sudo dqlite mount -s SERVERS -c gitea.crt -k gitea.key --allow-other --owner 1000:1000 /mnt/gitea/dqlite
#
# `dqlite certificate client gitea --database gitea` makes the certificate and its key. Copy the changed
# cluster.rights to the nodes. Neither the mount nor the container needs cluster.key.
#
# Restart the container if the mount was away for longer than its timeout.
name: gitea

services:
  gitea:
    image: gitea/gitea:1.25.5-rootless
    environment:
      GITEA__database__DB_TYPE: sqlite3
      GITEA__database__PATH: /mnt/dqlite/db/gitea
      GITEA__database__SQLITE_TIMEOUT: "20000"
    ports: ["127.0.0.1:3000:3000"]
    restart: unless-stopped
    healthcheck:
      test: [CMD, cat, /mnt/dqlite/.ready]
      interval: 10s
    volumes:
      # The volume is the directory above the mount, so that the container also sees the next mount.
      - type: bind
        source: /mnt/gitea
        target: /mnt
        bind: {propagation: rslave, create_host_path: false}
      # Repositories and settings are files, which are not replicated.
      - data:/var/lib/gitea
      - config:/etc/gitea

volumes:
  data:
  config:
