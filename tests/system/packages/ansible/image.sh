#!/bin/sh
# image.sh FOLDER: makes FOLDER/root, the file system of a Debian 12 with systemd. It serves both as a managed machine,
# which needs an SSH server and Python, and as the operator's workstation, which needs Ansible and age.
set -eu
root=$1/root
mirror=$(sh tests/packaging/mirror.sh) || { echo "image: skipped: $mirror"; exit 77; }

mmdebstrap --variant=apt --include=systemd-sysv,dbus,procps,iproute2,openssh-server,python3,python3-apt,sqlite3,sudo \
    --include=ansible-core,age,fuse3,git,needrestart,openssh-client bookworm "$root" "$mirror"

# As on Ubuntu, apt restarts the services whose programs or libraries it has replaced.
echo "\$nrconf{restart} = 'a';" > "$root/etc/needrestart/conf.d/automatic.conf"

# The machines have no route to a mirror, and must not change the settings of the kernel that they share with the host.
rm -f "$root/etc/apt/sources.list" "$root/etc/resolv.conf" "$root/etc/hostname"
systemctl --root="$root" mask getty.target console-getty.service systemd-sysctl.service systemd-binfmt.service \
    apt-daily.timer apt-daily-upgrade.timer e2scrub_all.timer e2scrub_reap.service fstrim.timer
