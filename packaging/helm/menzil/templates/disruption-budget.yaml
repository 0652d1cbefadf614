{{- if and .Values.podDisruptionBudget.enabled (eq (int .Values.nodes) 3) }}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "menzil.name" . }}
  labels: {{- include "menzil.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "menzil.selector" . | nindent 6 }}
{{- end }}
