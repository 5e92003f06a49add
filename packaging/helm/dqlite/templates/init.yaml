{{- if .Values.newCluster }}
{{- $name := include "dqlite.shorten" (list (printf "%s-init" (include "dqlite.name" .)) 56) }}
{{- /* If the value stayed set, an upgrade would turn nodes whose volumes are missing into an empty cluster. */}}
{{- range (lookup "batch/v1" "Job" .Release.Namespace "").items }}
{{- if and $.Release.IsUpgrade (eq (dig "metadata" "labels" "app.kubernetes.io/name" "" .) $name) (dig "status" "succeeded" 0 .) }}
{{- fail (printf "newCluster is still set, although the job %s has created the cluster, so nothing was changed. Repeat this command with --set newCluster=false" .metadata.name) }}
{{- end }}
{{- end }}
# This is no hook, because `helm install --wait` runs hooks only once the nodes are ready, and they wait for
# this job.
apiVersion: batch/v1
kind: Job
metadata:
  # A Job cannot be changed, so an upgrade that corrects a failed installation makes a new one.
  name: {{ $name }}-{{ .Release.Revision }}
  {{- include "dqlite.labelsAndAnnotations" (dict "root" . "name" $name) | nindent 2 }}
spec:
  backoffLimit: 2
  template:
    {{- include "dqlite.pod" (dict "root" . "name" $name) | nindent 4 }}
      restartPolicy: Never
      containers:
        - name: init
          {{- include "dqlite.container" . | nindent 10 }}
          # The nodes may have to wait for machines, volumes and the image.
          args: [init, {{ printf "--servers=%s" (include "dqlite.servers" .) | quote }}, --timeout=10m]
          resources: {{- toYaml .Values.upgradeCheck.resources | nindent 12 }}
          env:
            {{- include "dqlite.commonEnv" . | nindent 12 }}
            {{- include "dqlite.tlsEnv" . | nindent 12 }}
          volumeMounts:
            - {name: tls, mountPath: /tls, readOnly: true}
      volumes:
        - name: tls
          secret: {secretName: {{ include "dqlite.tlsSecret" . }}, defaultMode: 0440}
{{- end }}
