#!/bin/sh
# download.sh FOLDER: fetches the programs of a Kubernetes cluster, and a Debian from which its images are built.
set -eu
out=$1
mirror=$(sh tests/packaging/mirror.sh) || { echo "download: skipped: $mirror"; exit 77; }

micromamba create -y -q -p "$out/conda" -c conda-forge kubernetes=1.34 kubernetes-helm=4.2 etcd=3.4 coredns=1.8
micromamba create -y -q -p "$out/gitea" -c conda-forge --no-deps gitea=1.25.5

# These are only unpacked, because the package of containerd would start a service.
cd "$out"
apt-get download containerd runc containernetworking-plugins
for package in *.deb; do
    dpkg-deb --extract "$package" debian
    rm "$package"
done

mmdebstrap --variant=essential --include=python3-pip,git,curl,dumb-init bookworm base.tar "$mirror"
