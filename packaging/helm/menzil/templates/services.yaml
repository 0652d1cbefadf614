apiVersion: v1
kind: Service
metadata:
  name: {{ include "menzil.name" . }}
  labels: {{- include "menzil.labels" . | nindent 4 }}
  {{- with .Values.service.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  selector: {{- include "menzil.selector" . | nindent 4 }}
  ports:
    {{- include "menzil.clientPorts" . | trim | nindent 4 }}
    {{- if eq .Values.service.type "ClusterIP" }}
    - {name: metrics, port: 15692}
    {{- end }}
    {{- with .Values.service.extraPorts }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
{{- if eq (int .Values.nodes) 3 }}
---
# Gives each pod the name at which the others reach it.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "menzil.name" . }}-nodes
  labels: {{- include "menzil.labels" . | nindent 4 }}
spec:
  clusterIP: None
  # A pod is not ready until it has found the others.
  publishNotReadyAddresses: true
  selector: {{- include "menzil.selector" . | nindent 4 }}
  ports:
    - {name: cluster, port: 25672}
{{- end }}
