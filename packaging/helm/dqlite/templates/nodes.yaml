apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
spec:
  clusterIP: None
  # A pod is ready only when there is a leader, and to elect one, the pods must find each other.
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: {{ .Release.Name }}
  ports:
    - {name: dqlite, port: 9001}
    - {name: metrics, port: 9101}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: {{ .Release.Name }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}
spec:
  serviceName: {{ .Release.Name }}
  replicas: {{ .Values.replicas }}
  # The first pod does not become ready without the others.
  podManagementPolicy: Parallel
  updateStrategy: {type: {{ .Values.updateStrategy }}}
  selector:
    matchLabels:
      app.kubernetes.io/name: {{ .Release.Name }}
  template:
    metadata:
      labels:
        app.kubernetes.io/name: {{ .Release.Name }}
    spec:
      # The handover may take 16 s, and the stop 20 s.
      terminationGracePeriodSeconds: 60
      {{- include "dqlite.pod" . | nindent 6 }}
      affinity:
        podAntiAffinity:
          {{- if .Values.mayShareMachines }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    app.kubernetes.io/name: {{ .Release.Name }}
          {{- else }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  app.kubernetes.io/name: {{ .Release.Name }}
          {{- end }}
      containers:
        - name: dqlite
          {{- include "dqlite.container" . | nindent 10 }}
          args:
            - serve
            - --address=$(POD).$(DOMAIN):9001
            - --cluster={{ include "dqlite.servers" . }}
          env:
            - name: POD
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            {{- include "dqlite.commonEnv" . | nindent 12 }}
            {{- include "dqlite.env" .Values.env | trim | nindent 12 }}
            # As variables, these also serve commands such as: kubectl exec {{ .Release.Name }}-0 -- dqlite status
            {{- include "dqlite.tlsEnv" . | nindent 12 }}
            - {name: DQLITE_SERVERS, value: "$(POD).$(DOMAIN):9001"}
          ports:
            - {name: dqlite, containerPort: 9001}
            - {name: metrics, containerPort: 9101}
          # A node answers only after it has found its cluster and loaded its databases.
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
          resources: {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: tmp, mountPath: /tmp}
            - {name: tls, mountPath: /tls, readOnly: true}
      volumes:
        - name: tmp
          emptyDir: {}
        - name: tls
          secret: {secretName: {{ include "dqlite.tlsSecret" . }}, defaultMode: 0440}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        {{- include "dqlite.claim" .Values.storage | nindent 8 }}
