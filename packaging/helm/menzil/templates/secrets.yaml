{{- $name := include "menzil.name" . }}
{{- if not .Values.auth.existingSecret }}
{{- $stored := dig "data" dict (lookup "v1" "Secret" .Release.Namespace $name) }}
{{- range $key, $value := pick .Values.auth "username" "password" }}
  {{- if and $value (hasKey $stored $key) (ne (b64enc $value) (get $stored $key)) }}
    {{- fail (printf "auth.%s differs from the Secret %s, and applies only to empty volumes: change users with `menzil ctl`, and name a Secret of your own in auth.existingSecret" $key $name) }}
  {{- end }}
{{- end }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels: {{- include "menzil.labels" . | nindent 4 }}
  annotations:
    # The volumes outlive the release, and so must their password.
    helm.sh/resource-policy: keep
# `helm template` cannot read the stored values. The API server then refuses the new random ones.
immutable: true
data:
  username: {{ b64enc .Values.auth.username | quote }}
  password: {{ $stored.password | default (.Values.auth.password | default (randAlphaNum 32) | b64enc) | quote }}
  cluster-secret: {{ get $stored "cluster-secret" | default (randAlphaNum 48 | b64enc) | quote }}
{{- end }}
{{- /* These are Secrets too, because both can contain passwords. */}}
{{- range $part, $file := dict "settings" "menzil.toml" "definitions" "definitions.json" }}
{{- with include (print "menzil." $part) $ }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}-{{ $part }}
  labels: {{- include "menzil.labels" $ | nindent 4 }}
data:
  {{ $file }}: {{ b64enc . | quote }}
{{- end }}
{{- end }}
