#!/bin/sh
# Edits the settings for three nodes with TLS, a backup, and a mount that may write the database gitea.
set -eu
SERVERS=127.0.0.1:9001,127.0.0.1:9002,127.0.0.1:9003

mkdir /etc/dqlite
cd /etc/dqlite
dqlite certificate cluster
dqlite certificate client mount --database gitea
dqlite certificate client backup --database gitea --rights dump
chgrp dqlite cluster.* backup.*
chmod 640 cluster.* backup.*

cd /etc/default
sed -i -E -e 's/^#(DQLITE_(CERT|KEY)=)/\1/' -e "s/^(DQLITE_(CLUSTER|SERVERS)=).*/\1$SERVERS/" dqlite dqlite-mount dqlite-backup
echo DQLITE_OWNER=1000:1000 >> dqlite-mount
# The heartbeats of the default would take much of an emulated processor.
echo DQLITE_NETWORK_LATENCY=300ms >> dqlite
for number in 2 3; do
    { cat dqlite; echo "DQLITE_ADDRESS=127.0.0.1:900$number"; } > "dqlite$number"
done
echo DQLITE_ADDRESS=127.0.0.1:9001 >> dqlite
