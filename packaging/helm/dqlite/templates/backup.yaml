{{- $backup := .Values.backup }}
{{- $name := printf "%s-backup" .Release.Name }}
{{- $hasVolume := hasPrefix "/" $backup.place }}
{{- if $backup.enabled }}
{{- if $hasVolume }}
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $name }}
  annotations:
    helm.sh/resource-policy: keep
spec:
  {{- include "dqlite.claim" $backup.storage | nindent 2 }}
---
{{- end }}
{{- if $backup.restoreAt }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ .Release.Name }}-restore
spec:
  template:
    spec:
      restartPolicy: Never
{{- else }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
spec:
  replicas: 1
  # A place has room for one backup at a time.
  strategy: {type: Recreate}
  selector:
    matchLabels:
      app.kubernetes.io/name: {{ $name }}
  template:
    metadata:
      labels:
        app.kubernetes.io/name: {{ $name }}
    spec:
      # A stop stores all that is committed, and waits for the first base backup.
      terminationGracePeriodSeconds: 300
{{- end }}
      {{- include "dqlite.pod" . | nindent 6 }}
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
          secret: {secretName: {{ $backup.tlsSecret | default $name }}, defaultMode: 0440}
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
