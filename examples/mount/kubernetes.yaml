# Two instances of an unchanged Gitea, of which one runs and one waits for the lock. Each has a mount in a sidecar,
# which must be privileged to pass its mount on. Needs Kubernetes 1.29, and a storage class with ReadWriteMany for the
# repositories. Install the chart as `dqlite`, and push the image of the Containerfile to your registry and name it
# below. Then, in the directory with cluster.key:
#
#     dqlite certificate client gitea --database gitea
#     kubectl create secret tls gitea-dqlite --cert gitea.crt --key gitea.key
#     kubectl patch secret dqlite -p "data: {tls.rights: $(base64 -w0 cluster.rights)}"
#     id=$(kubectl exec dqlite-0 -- dqlite gitea "SELECT cluster_id FROM dqlite_status")
#     kubectl create configmap gitea-dqlite --from-literal=cluster-id=$id
#     kubectl apply -f kubernetes.yaml
#
# The single instance of packaging/containers/kubernetes-mount.yaml takes no lock. To come from there, first run
# `kubectl delete statefulset gitea`, and copy its volume data-gitea-0 to the claim of this file.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: gitea
spec:
  accessModes: [ReadWriteMany]
  resources:
    requests: {storage: 10Gi}
---
apiVersion: v1
kind: Service
metadata:
  name: gitea
spec:
  selector:
    app.kubernetes.io/name: gitea
  ports:
    - {name: http, port: 3000}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: gitea
spec:
  replicas: 2
  # A pod that waits is not ready. So an update must not wait for readiness, and has no deadline.
  strategy:
    rollingUpdate: {maxUnavailable: 100%, maxSurge: 100%}
  progressDeadlineSeconds: 2147483647
  selector:
    matchLabels:
      app.kubernetes.io/name: gitea
  template:
    metadata:
      labels:
        app.kubernetes.io/name: gitea
    spec:
      terminationGracePeriodSeconds: 60
      # The mount must see Gitea's processes, to refuse their writes after the loss of the lock.
      shareProcessNamespace: true
      # Service links are variables whose names begin with DQLITE_, as those of options do.
      enableServiceLinks: false
      automountServiceAccountToken: false
      securityContext:
        fsGroup: 1000
        fsGroupChangePolicy: OnRootMismatch
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    app.kubernetes.io/name: gitea
      initContainers:
        - name: mount
          image: &image gitea-dqlite
          imagePullPolicy: IfNotPresent
          restartPolicy: Always
          # The mount is below the root of the volume: no container starts with a dead mount as a volume. After a
          # restart, mkdir would fail on the dead mount, which the new one replaces.
          command:
            - sh
            - -c
            - |
              grep -q ' /mnt/dqlite ' /proc/mounts || mkdir -p /mnt/dqlite
              exec dqlite mount --allow-other --owner=1000:1000 --parameter="cluster=$CLUSTER_ID" /mnt/dqlite
          env:
            # Each new pod starts a new mount. Without the id, it would accept any cluster at these addresses.
            - name: CLUSTER_ID
              valueFrom: {configMapKeyRef: {name: gitea-dqlite, key: cluster-id}}
            - &servers {name: DQLITE_SERVERS, value: "dqlite-0.dqlite:9001,dqlite-1.dqlite:9001,dqlite-2.dqlite:9001"}
            - &cert {name: DQLITE_CERT, value: /tls/tls.crt}
            - &key {name: DQLITE_KEY, value: /tls/tls.key}
          # Gitea starts when this probe has passed.
          startupProbe:
            exec: {command: [dqlite, mount, --check, /mnt/dqlite]}
            periodSeconds: 5
            timeoutSeconds: 30
            failureThreshold: 60
          # This one passes without a leader, which a new sidecar would not bring back.
          livenessProbe:
            exec: {command: [dqlite, mount, --check, --alive, /mnt/dqlite]}
            timeoutSeconds: 30
          securityContext: {privileged: true, runAsUser: 0}
          volumeMounts:
            - {name: mnt, mountPath: /mnt, mountPropagation: Bidirectional}
            - {name: tls, mountPath: /tls, readOnly: true}
      containers:
        - name: gitea
          image: *image
          imagePullPolicy: IfNotPresent
          command: [dumb-init, --, dqlite, run, --lock-for, /mnt/dqlite/db/gitea, --]
          args: [/usr/local/bin/docker-entrypoint.sh]
          env:
            - *servers
            - *cert
            - *key
            - {name: GITEA__database__DB_TYPE, value: sqlite3}
            - {name: GITEA__database__PATH, value: /mnt/dqlite/db/gitea}
            - {name: GITEA__database__SQLITE_TIMEOUT, value: "20000"}
            - {name: GITEA__security__INSTALL_LOCK, value: "true"}
            # Gitea locks the files of its queues and its index. On the shared volume, a frozen instance would keep
            # the next one from starting.
            - {name: GITEA__queue__DATADIR, value: /tmp/queues}
            - {name: GITEA__indexer__ISSUE_INDEXER_TYPE, value: db}
          ports:
            - {name: http, containerPort: 3000}
          # Only the holder of the lock answers, so the Service has one endpoint.
          readinessProbe:
            httpGet: {path: /api/healthz, port: http}
            periodSeconds: 2
            # An instance that is only slow must stay in the Service, which has no other.
            timeoutSeconds: 10
          # Connections outlive a crash of the mount's worker, but not the end of its container. This request then
          # gets status 500, which restarts Gitea. It passes in the pod that waits, where nothing answers, and while
          # the mount is not ready, which no restart of Gitea would mend.
          livenessProbe:
            exec:
              command:
                - sh
                - -c
                - >-
                  ! cat /mnt/dqlite/.ready ||
                  curl -s -o /dev/null -w '%{http_code}' 'http://127.0.0.1:3000/api/v1/repos/search?limit=1' | grep -v ^5
            timeoutSeconds: 30
          volumeMounts:
            - {name: mnt, mountPath: /mnt, mountPropagation: HostToContainer}
            - {name: tls, mountPath: /tls, readOnly: true}
            # Repositories and settings are files, which dqlite does not replicate.
            - {name: data, mountPath: /var/lib/gitea}
            - {name: data, mountPath: /etc/gitea, subPath: config}
      volumes:
        - name: mnt
          emptyDir: {}
        - name: tls
          secret: {secretName: gitea-dqlite, defaultMode: 0440}
        - name: data
          persistentVolumeClaim: {claimName: gitea}
