{{- /* The checks that values.schema.json cannot express. This file renders nothing. */}}
{{- $name := include "menzil.name" . }}
{{- $namespace := .Release.Namespace }}
{{- $isCluster := eq (int .Values.nodes) 3 }}

{{- if not (regexMatch "^[a-z][-a-z0-9]{0,51}$" $name) }}
  {{- fail (printf "the release name gives the object name %s, which must start with a letter, contain no dot and have at most 52 characters" $name) }}
{{- end }}
{{- if and .Values.auth.password .Values.auth.existingSecret }}
  {{- fail "auth.password and auth.existingSecret are both set: remove one" }}
{{- end }}
{{- if eq .Values.auth.username "guest" }}
  {{- fail "auth.username cannot be guest, which the chart disables: choose another name" }}
{{- end }}
{{- if and .Values.tls.requireClientCertificates (not .Values.tls.existingSecret) }}
  {{- fail "tls.requireClientCertificates needs tls.existingSecret" }}
{{- end }}
{{- if gt (len (compact (values .Values.definitions))) 1 }}
  {{- fail "set only one of definitions.content, definitions.existingSecret and definitions.existingConfigMap" }}
{{- end }}
{{- with include "menzil.definitions" . }}
  {{- with (fromJson (trimPrefix "\ufeff" .)).Error }}
    {{- fail (printf "definitions.content is not a JSON object (%s): pass a file with --set-file" .) }}
  {{- end }}
{{- end }}
{{- if hasKey (.Values.podLabels | default dict) "app.kubernetes.io/name" }}
  {{- fail "podLabels cannot set app.kubernetes.io/name, by which the chart selects its pods" }}
{{- end }}
{{- with .Values.settings }}
  {{- if and .backup_url (not (hasPrefix "s3://" .backup_url)) }}
    {{- fail "settings.backup_url must be s3://BUCKET/PREFIX: a directory in the pod would be lost with the pod or its volume" }}
  {{- end }}
  {{- if and .restore_if_empty $isCluster }}
    {{- fail "settings.restore_if_empty needs nodes=1, because a restore founds a new cluster: remove it" }}
  {{- end }}
  {{- if .standby }}
    {{- fail "settings.standby is not supported, because a standby fails the pod's probes: run it outside the chart" }}
  {{- end }}
{{- end }}
{{- range .Values.extraEnv }}
  {{- if regexMatch "^(MENZIL_(DATA_DIR|CONFIG|DEFAULTS|NODE_NAME|CLUSTER|CLUSTER_(JOIN|PEERS|SECRET.*))|RABBITMQ_(MNESIA_.*|CONFIG_FILE))$" .name }}
    {{- fail (printf "extraEnv cannot set %s: the chart decides where a node keeps its data and which cluster it belongs to" .name) }}
  {{- end }}
{{- end }}

{{- /* The rest needs an API server. Without one, as in `helm template`, even a list is an empty result. */}}
{{- with lookup "v1" "PersistentVolumeClaim" $namespace "" }}
  {{- $claims := list }}
  {{- range .items }}
    {{- if regexMatch (printf "^data-%s-[012]$" $name) .metadata.name }}
      {{- $claims = append $claims .metadata.name }}
    {{- end }}
  {{- end }}

  {{- $installed := dig "metadata" "annotations" dict (lookup "apps/v1" "StatefulSet" $namespace $name) }}
  {{- range $key, $value := include "menzil.fixedValues" $ | fromYaml }}
    {{- $old := dig (print "menzil/" $key) $value $installed }}
    {{- if ne $old $value }}
      {{- $advice := ternary "to grow a volume, edit its claim" "install a second release and move the data to it" (eq $key "storage.size") }}
      {{- fail (printf "%s cannot change from %q to %q: %s" $key $old $value $advice) }}
    {{- end }}
  {{- end }}

  {{- /* Volumes outlive their release. Only a cluster has any but the first. */}}
  {{- if and $claims (not (hasKey $installed "menzil/nodes")) }}
    {{- $wasCluster := not (empty (without $claims (printf "data-%s-0" $name))) }}
    {{- if ne $wasCluster $isCluster }}
      {{- fail (printf "nodes is %v, but the existing volumes (%s) belong to %s, or choose another release name" $.Values.nodes (join ", " $claims) (ternary "a cluster: set nodes=3" "a single node: set nodes=1" $wasCluster)) }}
    {{- end }}
  {{- end }}
  {{- if and $claims (not $.Values.auth.existingSecret) (not $.Values.auth.password) (not (lookup "v1" "Secret" $namespace $name)) }}
    {{- fail (printf "the volume %s exists without the Secret %s, and a new random password would not apply to it: give the current one in auth.password or auth.existingSecret" (first $claims) $name) }}
  {{- end }}

  {{- if $.Values.checkReferences }}
    {{- $references := list
      (list "auth.existingSecret" "Secret" $.Values.auth.existingSecret (list "username" "password" (ternary "cluster-secret" "" $isCluster)))
      (list "tls.existingSecret" "Secret" $.Values.tls.existingSecret (list "tls.crt" "tls.key" (and $.Values.tls.requireClientCertificates "ca.crt")))
      (list "definitions.existingSecret" "Secret" $.Values.definitions.existingSecret list)
      (list "definitions.existingConfigMap" "ConfigMap" $.Values.definitions.existingConfigMap list) }}
    {{- range $.Values.extraSecrets }}
      {{- $references = append $references (list "extraSecrets" "Secret" . list) }}
    {{- end }}
    {{- range $references }}
      {{- $key := index . 0 }}{{ $kind := index . 1 }}{{ $target := index . 2 }}
      {{- if $target }}
        {{- $object := lookup "v1" $kind $namespace $target }}
        {{- if not $object }}
          {{- fail (printf "%s: the namespace %s has no %s %s: create it first, or set checkReferences=false" $key $namespace $kind $target) }}
        {{- end }}
        {{- range compact (index . 3) }}
          {{- $content := dig "data" . "" $object | b64dec | trim }}
          {{- if not $content }}
            {{- fail (printf "%s: the Secret %s needs the key %s" $key $target .) }}
          {{- else if and (eq . "cluster-secret") (lt (len $content) 16) }}
            {{- fail (printf "%s: cluster-secret in the Secret %s needs at least 16 characters" $key $target) }}
          {{- end }}
        {{- end }}
      {{- end }}
    {{- end }}
  {{- end }}

  {{- range $key, $kind := dict "podMonitor" "PodMonitor" "rules" "PrometheusRule" }}
    {{- if and (get $.Values.prometheus $key) (not ($.Capabilities.APIVersions.Has (print "monitoring.coreos.com/v1/" $kind))) }}
      {{- fail (printf "prometheus.%s needs the resource %s: install the Prometheus Operator first" $key $kind) }}
    {{- end }}
  {{- end }}
{{- end }}
