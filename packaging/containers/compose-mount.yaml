# An unchanged Gitea with its database in a cluster. The mount runs on the host, as dqlite-mount.service does
# with DQLITE_OWNER=1000:1000, or by hand:
#
#     sudo dqlite mount -s SERVERS --allow-other --owner 1000:1000 /mnt/dqlite
#
# Restart the container after each restart of the mount.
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
    volumes:
      - type: bind
        source: /mnt/dqlite
        target: /mnt/dqlite
        bind: {propagation: rslave, create_host_path: false}
      # Repositories and settings are files, which are not replicated.
      - data:/var/lib/gitea
      - config:/etc/gitea

volumes:
  data:
  config:
