#!/bin/sh
# machine.sh TOOLS WORK: starts a Kubernetes of one machine in the background, with the programs that download.sh
# has put into TOOLS. It needs namespaces of its own for mounts, network, processes, host name and cgroups, and ends
# with them. Its network has no way out, and its DNS knows only the cluster.
set -eu
tools=$1 work=$2
ADDRESS=10.88.0.1
SERVICES=10.96.0.0/24

[ -z "$(ip route)" ] || { echo "machine: this is no new network namespace" >&2; exit 1; }
cd "$work"

# start PROGRAM ARGUMENT...
start() {
    "$@" > "$1.log" 2>&1 &
}

# The kubelet insists on settings that hold for the whole kernel. It gets files with its values in their place.
for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
    kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
    file=$(mktemp -p /run)
    echo "${setting#*=}" > "$file"
    mount --bind -o ro "$file" "/proc/sys/${setting%=*}"
done
mount -t sysfs -o ro sysfs /sys
mount -t cgroup2 cgroup2 /sys/fs/cgroup
mkdir lib log
mount --bind lib /var/lib
mount --bind log /var/log
mount --make-rshared /

hostname machine
ip link set lo up
ip link add pods type bridge
ip link set pods address 02:00:00:00:00:01 up
ip address add $ADDRESS/24 dev pods
ip route add $SERVICES dev pods

openssl genrsa -out accounts.key 2048
token=$(openssl rand -hex 16)
echo "$token,admin,admin,system:masters" > tokens.csv
cat > kubeconfig << END
apiVersion: v1
kind: Config
clusters: [{name: test, cluster: {server: "https://$ADDRESS:6443", certificate-authority: $work/api/apiserver.crt}}]
users: [{name: admin, user: {token: "$token"}}]
contexts: [{name: test, context: {cluster: test, user: admin}}]
current-context: test
END
chmod 600 kubeconfig

mkdir cni
cat > cni/pods.conf << END
{"cniVersion": "0.4.0", "name": "pods", "type": "bridge", "bridge": "pods", "isDefaultGateway": true,
 "ipam": {"type": "host-local", "subnet": "10.88.0.0/24"}}
END
# Containers get no limits: the cgroup of a test may have no controllers.
cat > containerd.toml << END
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "pause"
disable_cgroup = true
disable_apparmor = true
restrict_oom_score_adj = true
cni = {bin_dir = "$tools/debian/usr/lib/cni", conf_dir = "$work/cni"}
END
cat > kubelet.yaml << END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
clusterDNS: [$ADDRESS]
clusterDomain: cluster.local
resolvConf: ""
volumePluginDir: $work/plugins
cgroupsPerQOS: false
enforceNodeAllocatable: []
failSwapOn: false
oomScoreAdj: 0
evictionHard: {nodefs.available: 0%}
imageGCHighThresholdPercent: 100
# A changed secret reaches its pods sooner.
syncFrequency: 10s
protectKernelDefaults: true
END
cat > Corefile << END
cluster.local {
    bind $ADDRESS
    kubernetes {
        kubeconfig $work/kubeconfig test
    }
}
. {
    bind $ADDRESS
    template ANY ANY {
        rcode NXDOMAIN
    }
}
END

start containerd --config containerd.toml
start etcd --data-dir /run/etcd
start kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address $ADDRESS --cert-dir api \
    --service-cluster-ip-range $SERVICES --token-auth-file tokens.csv --authorization-mode RBAC --allow-privileged \
    --service-account-issuer test --service-account-key-file accounts.key --service-account-signing-key-file accounts.key \
    --kubelet-preferred-address-types InternalIP
for _ in $(seq 120); do
    sleep 1
    ! kubectl get --raw /readyz > /dev/null 2>&1 || break
done
kubectl get --raw /readyz

start kube-controller-manager --kubeconfig kubeconfig --leader-elect=false --secure-port 0 \
    --root-ca-file api/apiserver.crt --flex-volume-plugin-dir plugins
start kube-scheduler --kubeconfig kubeconfig --leader-elect=false --secure-port 0
start kubelet --kubeconfig kubeconfig --config kubelet.yaml --node-ip $ADDRESS
start kube-proxy --kubeconfig kubeconfig --oom-score-adj 0 --conntrack-max-per-core 0
start coredns -conf Corefile
