#!/bin/sh
# Prints packaging/containers/kubernetes.yaml, which is the nodes of the chart for those who have no Helm.
set -eu
cd "$(dirname "$0")"
nodes=$(helm template dqlite dqlite --show-only templates/nodes.yaml --set updateStrategy=OnDelete)

cat << 'END'
# Three nodes with TLS, as packaging/helm/plain.sh prints them from the chart. Push the image of the Containerfile to
# your registry and name it below. Make the secret `dqlite` as docs/guide/kubernetes.md says, and apply this file.
# Each node needs a machine of its own. Create the cluster once, with `kubectl exec dqlite-0 -- dqlite init`.
#
# A change of this file replaces no pod, because before Kubernetes 1.37 a rolling update goes on while another pod
# is down. Replace each when the cluster is healthy:
#
#     for pod in dqlite-2 dqlite-1 dqlite-0; do
#         until kubectl exec $pod -- dqlite status; do sleep 2; done
#         kubectl delete pod $pod
#     done
END
echo "$nodes" | sed -e 1d -e '/^# Source: /d' -e '/^ *$/d'
