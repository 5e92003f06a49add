{{- if eq .Values.updateStrategy "RollingUpdate" }}
# Before Kubernetes 1.37, a rolling update replaces the highest pod although a lower one is down, which ends the
# majority. So an upgrade begins only when the cluster is healthy. This also shows that the new image starts.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ .Release.Name }}-upgrade-check
  annotations:
    helm.sh/hook: pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  # The attempts span half a minute, so a node may be in the middle of a restart.
  backoffLimit: 2
  template:
    spec:
      restartPolicy: Never
      {{- include "dqlite.pod" . | nindent 6 }}
      containers:
        - name: status
          {{- include "dqlite.container" . | nindent 10 }}
          # The first three nodes name the others. The values may list nodes that this upgrade adds.
          args:
            - status
            - --servers={{ include "dqlite.servers" . | splitList "," | chunk 3 | first | join "," }}
            - --timeout=10s
          env:
            {{- include "dqlite.commonEnv" . | nindent 12 }}
            {{- include "dqlite.tlsEnv" . | nindent 12 }}
          volumeMounts:
            - {name: tls, mountPath: /tls, readOnly: true}
      volumes:
        - name: tls
          secret: {secretName: {{ include "dqlite.tlsSecret" . }}, defaultMode: 0440}
{{- end }}
