{{- $backup := .Values.backup }}
{{- $name := printf "%s-backup" (include "dqlite.name" .) }}
{{- $hasVolume := hasPrefix "/" $backup.place }}
{{- if and $backup.enabled $hasVolume }}
{{- $keep := dict "helm.sh/resource-policy" "keep" "argocd.argoproj.io/sync-options" "Prune=false,Delete=false" }}
apiVersion: v1
kind: PersistentVolumeClaim
{{ include "dqlite.metadata" (dict "root" . "name" $name "annotations" $keep) }}
spec:
  {{- include "dqlite.claim" $backup.storage | nindent 2 }}
---
{{- end }}
{{- if or $backup.enabled $backup.restoreAt }}
{{- if not (or $hasVolume $backup.caConfigMap) }}
{{- include "dqlite.requireCertificates" . }}
{{- end }}
{{- if $backup.restoreAt }}
{{- $job := printf "%s-restore" (include "dqlite.name" .) }}
{{- $hook := dict "helm.sh/hook" "post-install,post-upgrade" "helm.sh/hook-delete-policy" "before-hook-creation" }}
# A Job cannot be changed. As a hook it is made anew each time, and Helm reports its failure.
apiVersion: batch/v1
kind: Job
{{ include "dqlite.metadata" (dict "root" . "name" $job "annotations" $hook) }}
spec:
  backoffLimit: 2
  ttlSecondsAfterFinished: 86400
  template:
    {{- include "dqlite.pod" (dict "root" . "name" $job) | nindent 4 }}
      restartPolicy: Never
{{- else }}
apiVersion: apps/v1
kind: Deployment
{{ include "dqlite.metadata" (dict "root" . "name" $name) }}
spec:
  replicas: 1
  # A place has room for one backup at a time.
  strategy: {type: Recreate}
  selector:
    matchLabels:
      app.kubernetes.io/name: {{ $name }}
  template:
    {{- include "dqlite.pod" (dict "root" . "name" $name) | nindent 4 }}
      # The cluster knows a directory by its path and host name, which must not change with the pod.
      hostname: dqlite-backup
      # A stop stores all that is committed, and waits for the first base backup.
      terminationGracePeriodSeconds: 300
{{- end }}
      {{- with $backup.serviceAccountName }}
      serviceAccountName: {{ . }}
      {{- end }}
      containers:
        - name: backup
          {{- include "dqlite.container" . | nindent 10 }}
          {{- if $backup.restoreAt }}
          # Without --yes, this replaces no database that has other content.
          args: [restore, --all, --from-backup, {{ quote $backup.place }}, --at, {{ quote $backup.restoreAt }}]
          {{- else }}
          args: [backup, --all, --continuous, {{ quote $backup.place }}]
          {{- end }}
          env:
            {{- include "dqlite.commonEnv" . | nindent 12 }}
            {{- include "dqlite.tlsEnv" . | nindent 12 }}
            - {name: DQLITE_SERVERS, value: {{ include "dqlite.servers" . | quote }}}
            {{- if $backup.encryptionSecret }}
            - {name: DQLITE_ENCRYPTION_KEY, value: /encryption/key}
            {{- end }}
            {{- if $backup.caConfigMap }}
            - {name: AWS_CA_BUNDLE, value: /ca/ca.crt}
            {{- end }}
            {{- include "dqlite.env" $backup.env | trim | nindent 12 }}
          {{- with $backup.envSecret }}
          envFrom:
            - secretRef: {name: {{ . }}}
          {{- end }}
          resources: {{- toYaml $backup.resources | nindent 12 }}
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
            - {name: tls, mountPath: /tls, readOnly: true}
            {{- if $hasVolume }}
            - {name: backup, mountPath: /backup}
            {{- end }}
            {{- if $backup.encryptionSecret }}
            - {name: encryption, mountPath: /encryption, readOnly: true}
            {{- end }}
            {{- if $backup.caConfigMap }}
            - {name: ca, mountPath: /ca, readOnly: true}
            {{- end }}
      volumes:
        - name: tmp
          emptyDir: {}
        - name: tls
          {{- if $backup.restoreAt }}
          secret: {secretName: {{ include "dqlite.tlsSecret" . }}, defaultMode: 0440}
          {{- else }}
          secret: {secretName: {{ $backup.tlsSecret | default (printf "%s-backup" (include "dqlite.fullname" .)) }}, defaultMode: 0440}
          {{- end }}
        {{- if $hasVolume }}
        - name: backup
          persistentVolumeClaim: {claimName: {{ $name }}}
        {{- end }}
        {{- with $backup.encryptionSecret }}
        - name: encryption
          secret: {secretName: {{ . }}, defaultMode: 0440}
        {{- end }}
        {{- with $backup.caConfigMap }}
        - name: ca
          configMap: {name: {{ . }}}
        {{- end }}
{{- end }}
