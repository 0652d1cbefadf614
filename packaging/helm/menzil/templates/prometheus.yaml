{{- $labels := merge (dict) (.Values.prometheus.labels | default dict) (include "menzil.labels" . | fromYaml) }}
{{- if .Values.prometheus.podMonitor }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ include "menzil.name" . }}
  labels: {{- toYaml $labels | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "menzil.selector" . | nindent 6 }}
  # The jobs of monitoring/prometheus.yml.
  podMetricsEndpoints:
    - port: metrics
      interval: 15s
      relabelings:
        - {action: replace, targetLabel: job, replacement: menzil}
    - port: metrics
      interval: 15s
      path: /metrics/detailed
      params: {family: [menzil_queues, menzil_exchanges, menzil_collections, menzil_links, stream_consumer_metrics]}
      relabelings:
        - {action: replace, targetLabel: job, replacement: menzil-objects}
{{- end }}
{{- if .Values.prometheus.rules }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ include "menzil.name" . }}
  labels: {{- toYaml $labels | nindent 4 }}
spec: {{- .Files.Get "files/alerts.yml" | fromYaml | toYaml | nindent 2 }}
{{- end }}
