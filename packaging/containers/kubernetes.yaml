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
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: dqlite
  labels:
    app.kubernetes.io/name: dqlite
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: dqlite
---
apiVersion: v1
kind: Service
metadata:
  name: dqlite
  labels:
    app.kubernetes.io/name: dqlite
spec:
  clusterIP: None
  # A pod is ready only when there is a leader. Until then, `dqlite init` and the other pods must find it too.
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: dqlite
  ports:
    - {name: dqlite, port: 9001}
    - {name: metrics, port: 9101}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: dqlite
  labels:
    app.kubernetes.io/name: dqlite
spec:
  serviceName: dqlite
  replicas: 3
  # The first pod does not become ready without the others.
  podManagementPolicy: Parallel
  updateStrategy: {type: OnDelete}
  selector:
    matchLabels:
      app.kubernetes.io/name: dqlite
  template:
    metadata:
      labels:
        app.kubernetes.io/name: dqlite
    spec:
      # Service links are variables whose names begin with DQLITE_, as those of options do.
      enableServiceLinks: false
      automountServiceAccountToken: false
      securityContext:
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        runAsNonRoot: true
        seccompProfile:
          type: RuntimeDefault
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
          - labelSelector:
              matchLabels:
                app.kubernetes.io/name: dqlite
            topologyKey: kubernetes.io/hostname
      # The handover may take 16 s, and the stop 20 s.
      terminationGracePeriodSeconds: 60
      topologySpreadConstraints:
        - labelSelector:
            matchLabels:
              app.kubernetes.io/name: dqlite
          maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
      containers:
        - name: dqlite
          image: dqlite
          imagePullPolicy: IfNotPresent
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop:
              - ALL
            readOnlyRootFilesystem: true
          args:
            - serve
            - --address=$(POD).$(DOMAIN):9001
            - --cluster=dqlite-0.$(DOMAIN):9001,dqlite-1.$(DOMAIN):9001,dqlite-2.$(DOMAIN):9001
          env:
            - name: POD
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            # Clients are sent to the address of the leader, so it must also work in other namespaces.
            - {name: DOMAIN, value: dqlite.$(NAMESPACE).svc}
            - {name: DQLITE_LISTEN, value: "[::]:9001"}
            - {name: DQLITE_METRICS, value: "[::]:9101"}
            # As variables, these also serve commands such as: kubectl exec dqlite-0 -- dqlite status
            - {name: DQLITE_CERT, value: /tls/tls.crt}
            - {name: DQLITE_KEY, value: /tls/tls.key}
            - {name: DQLITE_SERVERS, value: "$(POD).$(DOMAIN):9001"}
          ports:
            - {name: dqlite, containerPort: 9001}
            - {name: metrics, containerPort: 9101}
          # A node that waits for its cluster, or loads its databases, is healthy but not ready.
          startupProbe:
            httpGet: {path: /healthz, port: metrics}
            periodSeconds: 2
            failureThreshold: 1800
          livenessProbe:
            httpGet: {path: /healthz, port: metrics}
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 2
          resources:
            requests:
              cpu: 250m
              memory: 256Mi
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: tmp, mountPath: /tmp}
            - {name: tls, mountPath: /tls, readOnly: true}
      volumes:
        - name: tmp
          emptyDir: {}
        - name: tls
          secret: {secretName: dqlite, defaultMode: 0440}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
