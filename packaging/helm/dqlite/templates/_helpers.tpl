{{/* Addresses of all nodes, for a container that has the variable DOMAIN. */}}
{{- define "dqlite.servers" -}}
{{- range $number := until (int .Values.replicas) -}}
{{ if $number }},{{ end }}{{ $.Release.Name }}-{{ $number }}.$(DOMAIN):9001
{{- end -}}
{{- end -}}

{{/* Variables that every container has. */}}
{{- define "dqlite.commonEnv" -}}
- name: NAMESPACE
  valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
# Clients are sent to the address of the leader, so it must also work in other namespaces.
- {name: DOMAIN, value: {{ .Release.Name }}.$(NAMESPACE).svc}
{{- end -}}

{{- define "dqlite.tlsEnv" -}}
- {name: DQLITE_CERT, value: /tls/tls.crt}
- {name: DQLITE_KEY, value: /tls/tls.key}
{{- end -}}

{{/* Variables from a map. Helm reads numbers as floats, and would print large ones with an exponent. */}}
{{- define "dqlite.env" -}}
{{- range $name, $value := . }}
{{- if not (kindIs "invalid" $value) }}
- {name: {{ $name }}, value: {{ ternary (int64 $value) $value (kindIs "float64" $value) | quote }}}
{{- end }}
{{- end }}
{{- end -}}

{{/* Settings that every pod has. */}}
{{- define "dqlite.pod" -}}
# Service links are variables whose names begin with DQLITE_, as those of options do.
enableServiceLinks: false
automountServiceAccountToken: false
securityContext:
  runAsNonRoot: true
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
{{- range $key := list "imagePullSecrets" "nodeSelector" "tolerations" }}
{{- with get $.Values $key }}
{{ $key }}: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}
{{- end -}}

{{/* Settings that every container has. */}}
{{- define "dqlite.container" -}}
image: {{ .Values.image }}
imagePullPolicy: {{ .Values.imagePullPolicy }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end -}}

{{/* Specification of a volume claim, from a size and a class. */}}
{{- define "dqlite.claim" -}}
accessModes: [ReadWriteOnce]
{{- with .className }}
storageClassName: {{ . }}
{{- end }}
resources:
  requests: {storage: {{ .size }}}
{{- end -}}

{{- define "dqlite.tlsSecret" -}}
{{ .Values.tlsSecret | default .Release.Name }}
{{- end -}}
