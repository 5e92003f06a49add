# Two instances of a Django site, of which one runs and one waits for the lock. Its database is a link, so the pods
# need no privileges and no volume. Install the chart as `dqlite`, and push the image of the Containerfile to your
# registry and name it below. Then, in the directory with cluster.key:
#
#     dqlite certificate client django --database django
#     kubectl create secret tls django-dqlite --cert django.crt --key django.key
#     kubectl patch secret dqlite -p "data: {tls.rights: $(base64 -w0 cluster.rights)}"
#     id=$(kubectl exec dqlite-0 -- dqlite django "SELECT cluster_id FROM dqlite_status")
#     kubectl create configmap django-dqlite --from-literal=cluster-id=$id
#     kubectl apply -f kubernetes.yaml
apiVersion: v1
kind: Service
metadata:
  name: django
spec:
  selector:
    app.kubernetes.io/name: django
  ports:
    - {name: http, port: 8000}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: django
spec:
  replicas: 2
  # A pod that waits is not ready. So an update must not wait for readiness, and has no deadline.
  strategy:
    rollingUpdate: {maxUnavailable: 100%, maxSurge: 100%}
  progressDeadlineSeconds: 2147483647
  selector:
    matchLabels:
      app.kubernetes.io/name: django
  template:
    metadata:
      labels:
        app.kubernetes.io/name: django
    spec:
      # Service links are variables whose names begin with DQLITE_, as those of options do.
      enableServiceLinks: false
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        fsGroup: 1000
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    app.kubernetes.io/name: django
      initContainers:
        - name: link
          image: &image django-dqlite
          imagePullPolicy: IfNotPresent
          command: [dqlite, link, "--parameter=cluster=$(CLUSTER_ID)", django, /link/db.sqlite3]
          env: &env
            # Each new pod writes a new link. Without the id, it would accept any cluster at these addresses.
            - name: CLUSTER_ID
              valueFrom: {configMapKeyRef: {name: django-dqlite, key: cluster-id}}
            - {name: DQLITE_SERVERS, value: "dqlite-0.dqlite:9001,dqlite-1.dqlite:9001,dqlite-2.dqlite:9001"}
            - {name: DQLITE_CERT, value: /tls/tls.crt}
            - {name: DQLITE_KEY, value: /tls/tls.key}
          securityContext: &security
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts: &mounts
            - {name: link, mountPath: /link}
            - {name: tmp, mountPath: /tmp}
            - {name: tls, mountPath: /tls, readOnly: true}
      containers:
        - name: django
          image: *image
          imagePullPolicy: IfNotPresent
          # Under the lock, no older version runs beside a migration.
          command: [dqlite, run, --lock-for, /link/db.sqlite3, --before-start, python manage.py migrate, --]
          args: [gunicorn, --bind, ":8000", --workers, "2", mysite.wsgi]
          env: *env
          ports:
            - {name: http, containerPort: 8000}
          # Only the holder of the lock answers, so the Service has one endpoint. A liveness probe on this port would
          # kill the pod that waits.
          readinessProbe:
            httpGet: {path: /admin/login/, port: http}
            periodSeconds: 2
            # An instance that is only slow must stay in the Service, which has no other.
            timeoutSeconds: 10
          securityContext: *security
          volumeMounts: *mounts
      volumes:
        - name: link
          emptyDir: {}
        - name: tmp
          emptyDir: {}
        - name: tls
          secret: {secretName: django-dqlite, defaultMode: 0440}
