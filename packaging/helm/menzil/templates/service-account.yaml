{{- with .Values.serviceAccount.annotations }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "menzil.name" $ }}
  labels: {{- include "menzil.labels" $ | nindent 4 }}
  annotations: {{- toYaml . | nindent 4 }}
{{- end }}
