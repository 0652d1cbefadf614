{{- $name := include "menzil.name" . }}
{{- $isCluster := eq (int .Values.nodes) 3 }}
{{- $tls := .Values.tls }}
{{- $settings := .Values.settings | default dict }}
{{- $hasDefinitions := compact (values .Values.definitions) }}
{{- $annotations := deepCopy (.Values.podAnnotations | default dict) }}
{{- with print (include "menzil.settings" .) (include "menzil.definitions" .) }}
  {{- $_ := set $annotations "menzil/files-checksum" (sha256sum .) }}
{{- end }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "menzil.labels" . | nindent 4 }}
  annotations:
    {{- range $key, $value := include "menzil.fixedValues" . | fromYaml }}
    menzil/{{ $key }}: {{ quote $value }}
    {{- end }}
spec:
  # Immutable, so the API server refuses a change of `nodes` even where the chart's checks do not run.
  serviceName: {{ $name }}{{ if $isCluster }}-nodes{{ end }}
  replicas: {{ .Values.nodes }}
  # No pod of a cluster becomes ready alone. This also lets an upgrade replace a pod that cannot start.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "menzil.selector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "menzil.selector" . | nindent 8 }}
        {{- with .Values.podLabels }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      {{- with $annotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      automountServiceAccountToken: false
      {{- if .Values.serviceAccount.annotations }}
      serviceAccountName: {{ $name }}
      {{- end }}
      # A minute to stop, after the wait of a cluster's `preStop`.
      terminationGracePeriodSeconds: {{ ternary 660 60 $isCluster }}
      {{- range $key := list "affinity" "nodeSelector" "tolerations" "topologySpreadConstraints" "priorityClassName" }}
      {{- with get $.Values $key }}
      {{ $key }}: {{ toJson . }}
      {{- end }}
      {{- end }}
      {{- if and $isCluster (not .Values.affinity) }}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {{- include "menzil.selector" . | nindent 20 }}
      {{- end }}
      {{- if and $isCluster (not .Values.topologySpreadConstraints) }}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{- include "menzil.selector" . | nindent 14 }}
      {{- end }}
      {{- with .Values.image.pullSecrets }}
      imagePullSecrets:
        {{- range . }}
        - name: {{ quote . }}
        {{- end }}
      {{- end }}
      securityContext: {{- toYaml .Values.podSecurityContext | nindent 8 }}
      containers:
        - name: menzil
          image: {{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          env:
            {{- $secret := include "menzil.authSecret" . | quote }}
            {{- if $isCluster }}
            - name: POD_NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            # The volumes store these addresses, so their form can never change.
            - name: MENZIL_CLUSTER
              value: $(POD_NAME).{{ $name }}-nodes:25672
            - name: MENZIL_CLUSTER_PEERS
              value: {{ range $number := until 3 }}{{ if $number }},{{ end }}{{ $name }}-{{ $number }}.{{ $name }}-nodes:25672{{ end }}
            - name: MENZIL_CLUSTER_SECRET
              valueFrom:
                secretKeyRef: {name: {{ $secret }}, key: cluster-secret}
            {{- end }}
            - name: MENZIL_DEFAULT_USER
              valueFrom:
                secretKeyRef: {name: {{ $secret }}, key: username}
            - name: MENZIL_DEFAULT_PASS
              valueFrom:
                secretKeyRef: {name: {{ $secret }}, key: password}
            {{- if not (hasKey $settings "guest") }}
            - {name: MENZIL_GUEST, value: "false"}
            {{- end }}
            {{- if not (hasKey $settings "mqtt_anonymous") }}
            - {name: MENZIL_MQTT_ANONYMOUS, value: never}
            {{- end }}
            {{- if $settings }}
            - {name: MENZIL_CONFIG, value: /etc/menzil/settings/menzil.toml}
            {{- end }}
            {{- if $hasDefinitions }}
            - {name: MENZIL_DEFINITIONS, value: /etc/menzil/definitions}
            {{- end }}
            {{- if $tls.existingSecret }}
            - {name: MENZIL_TLS_CERTIFICATE, value: /etc/menzil/tls/tls.crt}
            - {name: MENZIL_TLS_KEY, value: /etc/menzil/tls/tls.key}
            - {name: MENZIL_AMQP_TLS, value: "0.0.0.0:5671"}
            - {name: MENZIL_MQTT_TLS, value: "0.0.0.0:8883"}
            - {name: MENZIL_STREAM_TLS, value: "0.0.0.0:5551"}
            - {name: MENZIL_HTTP_TLS, value: "0.0.0.0:15671"}
            {{- if not $tls.allowPlaintext }}
            - {name: MENZIL_AMQP, value: "127.0.0.1:5672"}
            - {name: MENZIL_MQTT, value: "127.0.0.1:1883"}
            - {name: MENZIL_STREAM, value: "127.0.0.1:5552"}
            - {name: MENZIL_HTTP, value: "127.0.0.1:15672"}
            {{- end }}
            {{- if $tls.requireClientCertificates }}
            - {name: MENZIL_TLS_CLIENT_CA, value: /etc/menzil/tls/ca.crt}
            # The readiness probe has no certificate.
            - {name: MENZIL_TLS_CLIENT_OPTIONAL, value: http_tls}
            {{- end }}
            {{- end }}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            {{- range include "menzil.clientPorts" . | fromYamlArray }}
            - {name: {{ .name }}, containerPort: {{ .port }}}
            {{- end }}
            - {name: metrics, containerPort: 15692}
            {{- if $isCluster }}
            - {name: cluster, containerPort: 25672}
            {{- end }}
          # Allows an hour for recovery, or for the other pods of a new cluster. `ping` needs no quorum,
          # so the loss of other pods never restarts this one.
          startupProbe:
            exec:
              command: [menzil, ctl, ping]
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 720
          livenessProbe:
            exec:
              command: [menzil, ctl, ping]
            periodSeconds: 30
            timeoutSeconds: 20
          {{- if $isCluster }}
          # A restarted pod is ready once its replicas have caught up, so a rolling update waits for that.
          readinessProbe:
            httpGet:
              path: /api/health/checks/ready-to-serve-clients
              {{- if $tls.existingSecret }}
              port: https
              scheme: HTTPS
              {{- else }}
              port: http
              {{- end }}
            timeoutSeconds: 5
          # Waits while a quorum depends on this pod.
          lifecycle:
            preStop:
              exec:
                command: [menzil, ctl, await_online_quorum_plus_one, --timeout, "600"]
          {{- else }}
          readinessProbe:
            exec:
              command: [menzil, ctl, check_in_service]
            timeoutSeconds: 5
          {{- end }}
          resources: {{- toYaml .Values.resources | nindent 12 }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - {name: data, mountPath: /var/lib/menzil}
            - {name: tmp, mountPath: /tmp}
            {{- range $volume, $isUsed := dict "settings" $settings "definitions" $hasDefinitions "tls" $tls.existingSecret }}
            {{- if $isUsed }}
            - {name: {{ $volume }}, mountPath: /etc/menzil/{{ $volume }}, readOnly: true}
            {{- end }}
            {{- end }}
            {{- range $number, $extra := .Values.extraSecrets }}
            - {name: secret-{{ $number }}, mountPath: /etc/menzil/secrets/{{ $extra }}, readOnly: true}
            {{- end }}
      volumes:
        - {name: tmp, emptyDir: {}}
        {{- if $settings }}
        - name: settings
          secret: {secretName: {{ $name }}-settings}
        {{- end }}
        {{- if .Values.definitions.existingConfigMap }}
        - name: definitions
          configMap: {name: {{ quote .Values.definitions.existingConfigMap }}}
        {{- else if $hasDefinitions }}
        - name: definitions
          secret: {secretName: {{ .Values.definitions.existingSecret | default (print $name "-definitions") | quote }}}
        {{- end }}
        {{- with $tls.existingSecret }}
        - name: tls
          secret: {secretName: {{ quote . }}}
        {{- end }}
        {{- range $number, $extra := .Values.extraSecrets }}
        - name: secret-{{ $number }}
          secret: {secretName: {{ quote $extra }}}
        {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ .Values.storage.size }}}
