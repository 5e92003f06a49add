#!/bin/sh
# Gives the images of Docker to containerd, and starts a kubelet for the static pods in /srv/pods.
set -eu

docker save dqlite gitea/gitea pause | ctr --namespace k8s.io images import -
systemctl stop docker.socket docker
iptables --policy FORWARD ACCEPT

mkdir -p /etc/cni/net.d /srv/pods
cat > /etc/cni/net.d/pods.conf << END
{"cniVersion": "0.4.0", "name": "pods", "type": "bridge", "isGateway": true,
 "ipam": {"type": "host-local", "subnet": "10.88.0.0/24"}}
END
sed -i '/grpc.v1.cri"\]/a sandbox_image = "pause"' /etc/containerd/config.toml
systemctl restart containerd

cat > /srv/kubelet.yaml << END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
staticPodPath: /srv/pods
# There is no API server to ask.
authentication: {webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
enableServer: false
address: 127.0.0.1
readOnlyPort: 10255
END
systemd-run --unit=kubelet /share/kubelet --config=/srv/kubelet.yaml
