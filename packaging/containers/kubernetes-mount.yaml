# One instance of Gitea, for a cluster without shared volumes. examples/mount/kubernetes.yaml has two.
#
# An unchanged Gitea with its database in the cluster of kubernetes.yaml, whose image it uses. The mount runs in
# a sidecar, which must be privileged to pass its mount on. Needs Kubernetes 1.29. The sidecar gets a certificate for
# its database only, and the nodes get its rights without a restart. In the directory with cluster.key:
#
#     dqlite certificate client gitea --database gitea
#     kubectl create secret tls gitea-dqlite --cert gitea.crt --key gitea.key
#     kubectl patch secret dqlite -p "data: {tls.rights: $(base64 -w0 cluster.rights)}"
#     id=$(kubectl exec dqlite-0 -- dqlite gitea "SELECT cluster_id FROM dqlite_status")
#     kubectl create configmap gitea-dqlite --from-literal=cluster-id=$id
#     kubectl apply -f kubernetes-mount.yaml
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: gitea
spec:
  serviceName: gitea
  replicas: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: gitea
  template:
    metadata:
      labels:
        app.kubernetes.io/name: gitea
    spec:
      terminationGracePeriodSeconds: 60
      # Service links are variables whose names begin with DQLITE_, as those of options do.
      enableServiceLinks: false
      automountServiceAccountToken: false
      securityContext:
        fsGroup: 1000
      initContainers:
        # The mount is below the root of the volume: no container starts with a dead mount as a volume.
        - name: mount-point
          image: gitea/gitea:1.25.5-rootless
          # When the pod starts again, mkdir would fail on the dead mount, which the sidecar replaces.
          command: [sh, -c, "grep -q ' /mnt/dqlite ' /proc/mounts || mkdir -p /mnt/dqlite"]
          volumeMounts:
            - {name: mnt, mountPath: /mnt}
        - name: mount
          image: dqlite
          imagePullPolicy: IfNotPresent
          restartPolicy: Always
          args: [mount, --allow-other, "--owner=1000:1000", "--parameter=cluster=$(CLUSTER_ID)", /mnt/dqlite]
          env:
            # Each new pod starts a new mount. Without the id, it would accept any cluster at these addresses.
            - name: CLUSTER_ID
              valueFrom: {configMapKeyRef: {name: gitea-dqlite, key: cluster-id}}
            - {name: DQLITE_SERVERS, value: "dqlite-0.dqlite:9001,dqlite-1.dqlite:9001,dqlite-2.dqlite:9001"}
            - {name: DQLITE_CERT, value: /tls/tls.crt}
            - {name: DQLITE_KEY, value: /tls/tls.key}
          # Gitea starts when this probe has passed.
          startupProbe:
            exec: {command: [dqlite, mount, --check, /mnt/dqlite]}
            periodSeconds: 5
            timeoutSeconds: 30
            failureThreshold: 60
          readinessProbe:
            exec: {command: [dqlite, mount, --check, /mnt/dqlite]}
            timeoutSeconds: 30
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
          image: gitea/gitea:1.25.5-rootless
          env:
            - {name: GITEA__database__DB_TYPE, value: sqlite3}
            - {name: GITEA__database__PATH, value: /mnt/dqlite/db/gitea}
            - {name: GITEA__database__SQLITE_TIMEOUT, value: "20000"}
            - {name: GITEA__security__INSTALL_LOCK, value: "true"}
          ports:
            - {name: http, containerPort: 3000}
          # Connections outlive a crash of the mount's worker, but not the end of its container. This request uses
          # them, so it then restarts Gitea. It is left out while the mount is not ready, which no restart of
          # Gitea would mend.
          livenessProbe:
            exec:
              command:
                - sh
                - -c
                - "! cat /mnt/dqlite/.ready || wget -q -O /dev/null 'http://127.0.0.1:3000/api/v1/repos/search?limit=1'"
            initialDelaySeconds: 60
            timeoutSeconds: 10
            failureThreshold: 6
          volumeMounts:
            - {name: mnt, mountPath: /mnt, mountPropagation: HostToContainer}
            # Repositories and settings are files, which are not replicated.
            - {name: data, mountPath: /var/lib/gitea}
            - {name: data, mountPath: /etc/gitea, subPath: config}
      volumes:
        - name: mnt
          emptyDir: {}
        - name: tls
          secret: {secretName: gitea-dqlite, defaultMode: 0400}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
