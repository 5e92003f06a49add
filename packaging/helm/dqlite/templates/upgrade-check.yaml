{{- /* An upgrade that creates the cluster has no healthy cluster to check, and no majority to lose. */}}
{{- $createsCluster := and .Values.newCluster .Release.IsUpgrade }}
{{- if $createsCluster }}
{{- $nodes := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "dqlite.name" .) }}
{{- $createsCluster = not (dig "status" "readyReplicas" 0 $nodes) }}
{{- end }}
{{- if and (eq .Values.updateStrategy "RollingUpdate") (not $createsCluster) }}
{{- $name := include "dqlite.shorten" (list (printf "%s-upgrade-check" (include "dqlite.name" .)) 63) }}
{{- $maps := printf "%s-check-" (include "dqlite.name" .) }}
{{- $hook := dict "helm.sh/hook" "pre-upgrade" "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
{{- if .Release.IsInstall }}
# Argo CD renders each sync as an installation, and runs the check even before the first one. The check then finds
# only this hook, and just prints its version. Later the second map, which comes with the nodes, overrides it.
apiVersion: v1
kind: ConfigMap
{{- $earlier := dict "helm.sh/hook" "pre-upgrade" "helm.sh/hook-weight" "-1" }}
{{ include "dqlite.metadata" (dict "root" . "name" (print $maps 1) "annotations" $earlier) }}
data: {OPTION: --version}
---
apiVersion: v1
kind: ConfigMap
{{ include "dqlite.metadata" (dict "root" . "name" (print $maps 2)) }}
data: {OPTION: --timeout=10s}
---
{{- end }}
# Before Kubernetes 1.37, a rolling update replaces the highest pod although a lower one is down, which ends the
# majority. So an upgrade begins only when the cluster is healthy. This also shows that the new image starts.
apiVersion: batch/v1
kind: Job
{{ include "dqlite.metadata" (dict "root" . "name" $name "annotations" $hook) }}
spec:
  # The attempts span half a minute, so a node may be in the middle of a restart.
  backoffLimit: 2
  template:
    {{- include "dqlite.pod" (dict "root" . "name" $name) | nindent 4 }}
      restartPolicy: Never
      containers:
        - name: status
          {{- include "dqlite.container" . | nindent 10 }}
          # The first three nodes name the others. The values may list nodes that this upgrade adds.
          args:
            - status
            - --servers={{ include "dqlite.servers" . | splitList "," | chunk 3 | first | join "," }}
          {{- if .Release.IsInstall }}
            - $(OPTION)
          envFrom:
            - configMapRef: {name: {{ $maps }}1}
            - configMapRef: {name: {{ $maps }}2, optional: true}
          {{- else }}
            - --timeout=10s
            # With this option, short memory does not stop the upgrade that provides more.
            - --wait=10s
          {{- end }}
          resources: {{- toYaml .Values.upgradeCheck.resources | nindent 12 }}
          env:
            {{- include "dqlite.commonEnv" . | nindent 12 }}
            {{- include "dqlite.tlsEnv" . | nindent 12 }}
          volumeMounts:
            - {name: tls, mountPath: /tls, readOnly: true}
      volumes:
        - name: tls
          secret: {secretName: {{ include "dqlite.tlsSecret" . }}, defaultMode: 0440, optional: {{ .Release.IsInstall }}}
{{- end }}
