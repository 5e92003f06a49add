{{- $name := include "dqlite.name" . }}
{{- $metadata := include "dqlite.metadata" (dict "root" . "name" $name) }}
{{- $selector := dict "labelSelector" (dict "matchLabels" (dict "app.kubernetes.io/name" $name)) }}
{{- $zones := dict "topologyKey" "topology.kubernetes.io/zone" "maxSkew" 1 "whenUnsatisfiable" "ScheduleAnyway" }}
{{- $machines := merge (dict "topologyKey" "kubernetes.io/hostname") $selector }}
{{- $apart := dict "requiredDuringSchedulingIgnoredDuringExecution" (list $machines) }}
{{- /* The defaults of 0.4.0 allow sharing, so with them the value does not show that anybody has chosen it. */}}
{{- if and .Values.mayShareMachines .Values.defaultsRevision }}
{{- $apart = dict "preferredDuringSchedulingIgnoredDuringExecution" (list (dict "weight" 100 "podAffinityTerm" $machines)) }}
{{- else }}
{{- include "dqlite.requireOwnMachines" . }}
{{- end }}
{{- $affinity := merge (.Values.affinity | default dict | deepCopy) (dict "podAntiAffinity" $apart) -}}
apiVersion: v1
kind: Service
{{ $metadata }}
spec:
  clusterIP: None
  # A pod is ready only when there is a leader. Until then, `dqlite init` and the other pods must find it too.
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: {{ $name }}
  ports:
    - {name: dqlite, port: 9001}
    - {name: metrics, port: 9101}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
{{ $metadata }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: {{ $name }}
---
apiVersion: apps/v1
kind: StatefulSet
{{ $metadata }}
spec:
  serviceName: {{ $name }}
  replicas: {{ .Values.replicas }}
  # The first pod does not become ready without the others.
  podManagementPolicy: Parallel
  updateStrategy: {type: {{ .Values.updateStrategy }}}
  selector:
    matchLabels:
      app.kubernetes.io/name: {{ $name }}
  template:
    {{- include "dqlite.pod" (dict "root" . "name" $name "affinity" $affinity) | nindent 4 }}
      # The handover may take 16 s, and the stop 20 s.
      terminationGracePeriodSeconds: 60
      topologySpreadConstraints:
        {{- range .Values.topologySpreadConstraints | default (list $zones) }}
        - {{ merge (deepCopy .) (ternary dict $selector (hasKey . "labelSelector")) | toYaml | indent 10 | trim }}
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
            # As variables, these also serve commands such as: kubectl exec {{ $name }}-0 -- dqlite status
            {{- include "dqlite.tlsEnv" . | nindent 12 }}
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
