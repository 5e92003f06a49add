{{/* Name of the cluster. A subchart leaves that of the release to the application, unless its nodes have it. */}}
{{- define "dqlite.fullname" -}}
{{- if .Values.fullnameOverride }}{{ .Values.fullnameOverride }}
{{- else if .Values.nameOverride }}{{ .Release.Name }}-{{ .Values.nameOverride }}
{{- else if .Chart.IsRoot }}{{ .Release.Name }}
{{- else }}
{{- $old := lookup "apps/v1" "StatefulSet" .Release.Namespace .Release.Name }}
{{- $isOurs := and $old (contains (printf "--cluster=%s-0.$(DOMAIN):9001" .Release.Name) (toJson $old.spec)) }}
{{- .Release.Name }}{{ if not $isOurs }}-{{ .Chart.Name | lower | replace "_" "-" }}{{ end }}
{{- end }}
{{- end -}}

{{/* From a name and a length: the name, or if it is longer, its beginning and a digest. */}}
{{- define "dqlite.shorten" -}}
{{- $name := first . }}
{{- if gt (len $name) (last .) }}{{ trunc (sub (last .) 7 | int) $name }}-{{ sha256sum $name | trunc 6 }}
{{- else }}{{ $name }}{{ end }}
{{- end -}}

{{/* Name of the nodes' objects. Kubernetes adds 11 characters to it in a label, which has room for 63. */}}
{{- define "dqlite.name" -}}
{{ include "dqlite.shorten" (list (include "dqlite.fullname" .) 52) }}
{{- end -}}

{{/* Labels and annotations of an object, from a map with `root`, `name`, and its own `labels` and `annotations`. */}}
{{- define "dqlite.labelsAndAnnotations" -}}
{{- $labels := merge dict (.labels | default dict) (dict "app.kubernetes.io/name" .name) -}}
labels: {{- merge $labels (.root.Values.commonLabels | default dict) | toYaml | nindent 2 }}
{{- with merge dict (.annotations | default dict) (.root.Values.commonAnnotations | default dict) }}
annotations: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end -}}

{{- define "dqlite.metadata" -}}
metadata:
  name: {{ .name }}
  {{- include "dqlite.labelsAndAnnotations" . | nindent 2 }}
{{- end -}}

{{/* Addresses of all nodes, for a container that has the variable DOMAIN. */}}
{{- define "dqlite.servers" -}}
{{- range $number := until (int .Values.replicas) -}}
{{ if $number }},{{ end }}{{ include "dqlite.name" $ }}-{{ $number }}.$(DOMAIN):9001
{{- end -}}
{{- end -}}

{{/* Variables that every container has. */}}
{{- define "dqlite.commonEnv" -}}
- name: NAMESPACE
  valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
# Clients are sent to the address of the leader, so it must also work in other namespaces.
- {name: DOMAIN, value: {{ include "dqlite.name" . }}.$(NAMESPACE).svc}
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

{{/* Beginning of a pod's template, from a map with `root`, `name`, and perhaps its own `affinity`. */}}
{{- define "dqlite.pod" -}}
{{- $values := .root.Values }}
{{- $labels := omit ($values.podLabels | default dict) "app.kubernetes.io/name" -}}
metadata:
  {{- include "dqlite.labelsAndAnnotations" (merge (dict "labels" $labels "annotations" $values.podAnnotations) .) | nindent 2 }}
spec:
  # Service links are variables whose names begin with DQLITE_, as those of options do.
  enableServiceLinks: false
  automountServiceAccountToken: false
  securityContext: {{- toYaml $values.podSecurityContext | nindent 4 }}
  {{- range $key := list "imagePullSecrets" "nodeSelector" "tolerations" "priorityClassName" }}
  {{- with get $values $key }}
  {{ $key }}: {{- toYaml . | nindent 4 }}
  {{- end }}
  {{- end }}
  {{- with .affinity | default (pick ($values.affinity | default dict) "nodeAffinity") }}
  affinity: {{- toYaml . | nindent 4 }}
  {{- end }}
{{- end -}}

{{/* Settings that every container has. */}}
{{- define "dqlite.container" -}}
{{- $image := ternary .Values.image (dict "repository" .Values.image) (kindIs "map" .Values.image) }}
{{- $tag := ternary (int64 $image.tag) $image.tag (kindIs "float64" $image.tag) -}}
image: {{ list ($image.repository | default "dqlite") $tag | compact | join ":" }}
imagePullPolicy: {{ $image.pullPolicy | default .Values.imagePullPolicy }}
securityContext: {{- toYaml .Values.securityContext | nindent 2 }}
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
{{ .Values.tlsSecret | default (include "dqlite.fullname" .) }}
{{- end -}}

{{/* Refuses S3 over TLS, unless a variable names CA certificates. */}}
{{- define "dqlite.requireCertificates" -}}
{{- $backup := .Values.backup }}
{{- $env := $backup.env | default dict | deepCopy }}
{{- with $backup.envSecret }}
{{- range $name, $value := (lookup "v1" "Secret" $.Release.Namespace .).data }}
{{- $env = merge $env (dict $name (b64dec $value)) }}
{{- end }}
{{- end }}
{{- $isPlain := hasPrefix "http://" ($env.AWS_ENDPOINT_URL_S3 | default $env.AWS_ENDPOINT_URL | toString) }}
{{- if not (or $isPlain $env.AWS_CA_BUNDLE $env.SSL_CERT_FILE) }}
{{- fail "S3 over TLS needs CA certificates, and the image has none. Set backup.caConfigMap to a ConfigMap with the entry ca.crt, or backup.env.AWS_CA_BUNDLE to a file in an image of your own. Without TLS, set backup.env.AWS_ENDPOINT_URL to http://HOST:PORT" }}
{{- end }}
{{- end -}}

{{/* Refuses to keep the nodes apart while two share a machine: a replaced pod might find no place, and stay down. */}}
{{- define "dqlite.requireOwnMachines" -}}
{{- $podsByMachine := dict }}
{{- range $number := until (int .Values.replicas) }}
{{- $pod := printf "%s-%d" (include "dqlite.name" $) $number }}
{{- with $machine := dig "spec" "nodeName" "" (lookup "v1" "Pod" $.Release.Namespace $pod) }}
{{- with get $podsByMachine $machine }}
{{- fail (printf "The pods %s and %s share the machine %s, whose loss can stop the cluster, so nothing was changed. Move one of them to another machine, and repeat this command. To accept the risk, upgrade with --reset-then-reuse-values --set mayShareMachines=true, and without --reuse-values" . $pod $machine) }}
{{- end }}
{{- $_ := set $podsByMachine $machine $pod }}
{{- end }}
{{- end }}
{{- end -}}
