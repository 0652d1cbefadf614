{{/* The name of the objects. The claims and the members' addresses contain it, so no value overrides it. */}}
{{- define "menzil.name" -}}
{{ .Release.Name }}{{ if not (contains "menzil" .Release.Name) }}-menzil{{ end }}
{{- end }}

{{/* Differs for each release, so that the Service of packaging/kubernetes-cluster.yaml selects no other broker's pods. */}}
{{- define "menzil.selector" -}}
app.kubernetes.io/name: {{ include "menzil.name" . }}
{{- end }}

{{- define "menzil.labels" -}}
{{ include "menzil.selector" . }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end }}

{{- define "menzil.authSecret" -}}
{{ .Values.auth.existingSecret | default (include "menzil.name" .) }}
{{- end }}

{{/* The listeners for clients, as a YAML list. */}}
{{- define "menzil.clientPorts" -}}
{{- if or (not .Values.tls.existingSecret) .Values.tls.allowPlaintext }}
- {name: amqp, port: 5672}
- {name: mqtt, port: 1883}
- {name: stream, port: 5552}
- {name: http, port: 15672}
{{- end }}
{{- if .Values.tls.existingSecret }}
- {name: amqp-tls, port: 5671}
- {name: mqtt-tls, port: 8883}
- {name: stream-tls, port: 5551}
- {name: https, port: 15671}
{{- end }}
{{- end }}

{{/* The values that cannot change after the installation. The StatefulSet records them in annotations. */}}
{{- define "menzil.fixedValues" -}}
nodes: {{ .Values.nodes | quote }}
storage.size: {{ .Values.storage.size | quote }}
storage.className: {{ .Values.storage.className | default "" | quote }}
{{- end }}

{{/* A value as inline TOML. Helm's toToml writes the integers of a values file as floats, which the server refuses. */}}
{{- define "menzil.toml" -}}
{{- $items := list }}
{{- if kindIs "map" . }}
  {{- range $key, $value := . }}
    {{- $items = append $items (printf "%s = %s" (toJson $key) (include "menzil.toml" $value)) }}
  {{- end }}
  {{- printf "{%s}" (join ", " $items) }}
{{- else if kindIs "slice" . }}
  {{- range . }}
    {{- $items = append $items (include "menzil.toml" .) }}
  {{- end }}
  {{- printf "[%s]" (join ", " $items) }}
{{- else }}
  {{- toJson . }}
{{- end }}
{{- end }}

{{- define "menzil.settings" -}}
{{- range $key, $value := .Values.settings -}}
{{ $key }} = {{ include "menzil.toml" $value }}
{{ end }}
{{- end }}

{{- define "menzil.definitions" -}}
{{- with .Values.definitions.content }}{{ if kindIs "string" . }}{{ . }}{{ else }}{{ toPrettyJson . }}{{ end }}{{ end }}
{{- end }}
