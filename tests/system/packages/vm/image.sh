#!/bin/sh
# image.sh FOLDER: makes the disk of a Debian 12 with systemd and Docker, and puts its kernel beside it. The system
# mounts its second disk on /share, and runs agent.py from there.
set -eu
out=$1 root=$1/root
mirror=$(sh tests/packaging/mirror.sh) || { echo "image: skipped: $mirror"; exit 77; }

mmdebstrap --variant=apt --include=linux-image-cloud-amd64,zstd,systemd-sysv,dbus,udev,procps,iproute2,python3,sqlite3 \
    --include=docker.io,apparmor,containernetworking-plugins,busybox-static bookworm "$root" "$mirror"

echo guest > "$root/etc/hostname"
echo "127.0.0.1 localhost guest" > "$root/etc/hosts"
echo "nameserver 127.0.0.1" > "$root/etc/resolv.conf"
echo "/dev/vdb /share ext4 ro" > "$root/etc/fstab"
cat > "$root/etc/systemd/system/agent.service" << END
[Service]
ExecStart=python3 /share/agent.py
# Its port may appear later.
Restart=on-failure
RestartSec=3
[Install]
WantedBy=multi-user.target
END
systemctl --root="$root" enable agent.service
systemctl --root="$root" disable docker.service containerd.service
systemctl --root="$root" mask timers.target getty.target e2scrub_reap.service apparmor.service

cp "$root/vmlinuz" "$root/initrd.img" "$out"
mkfs.ext4 -q -d "$root" "$out/disk.img" 6G
rm -rf --one-file-system "$root"
