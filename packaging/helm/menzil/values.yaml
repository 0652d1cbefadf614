# See docs/guides/kubernetes.md. NAME below is the release's name, with "-menzil" added unless it contains "menzil".

# 1, or 3 for a cluster. Cannot change after the installation.
nodes: 1

image:
  # No image is published: build one, and push it to your registry.
  repository: menzil
  # The default is the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  # Names of Secrets.
  pullSecrets: []

# One volume for each node, claimed as data-NAME-0 and so on. `helm uninstall` keeps the claims.
# Neither value can change after the installation. To grow a volume, edit its claim.
storage:
  size: 10Gi
  # Empty selects the default storage class.
  className: ""

# The first user, an administrator. It is created only on empty volumes, so these values cannot change it later.
auth:
  username: app
  # The default is a random password. The chart stores it in the Secret NAME, which `helm uninstall` keeps.
  password: ""
  # Your own Secret instead, with the keys `username`, `password` and, for a cluster, `cluster-secret` (at least 16
  # characters). Use it with `helm template` and Argo CD, which cannot read back a random password.
  existingSecret: ""

tls:
  # A Secret with `tls.crt` and `tls.key`. Turns on AMQP (5671), MQTT (8883), streams (5551) and HTTP (15671) over TLS.
  # A renewed certificate needs no restart. The nodes of a cluster always use TLS between them, with their own CA.
  existingSecret: ""
  # Keeps the ports without TLS open too. Metrics (15692) are always served without TLS.
  allowPlaintext: false
  # Requires a client certificate issued by the Secret's `ca.crt`, except for HTTP.
  requireClientCertificates: false

# Users, queues, policies and other objects to import at every start; see docs/guides/definitions.md. Set at most one.
definitions:
  # As YAML, or from a JSON file with `--set-file definitions.content=FILE`. A change restarts the pods.
  content:
  # Every key of these is a JSON file. After a change, restart the pods yourself.
  existingSecret: ""
  existingConfigMap: ""

# Server settings from docs/reference/configuration.md, such as `log_format: json`. A change restarts the pods.
# Those that the chart sets, such as `data_dir`, `amqp` and `cluster`, are refused. Here `guest` defaults to false and
# `mqtt_anonymous` to never, because the clients of a sidecar proxy count as local.
# Helm checks names, types, choices and the ranges of numbers. The server checks sizes and tables when it starts.
# `backup_url` must be a bucket. `restore_if_empty` needs a single node, and brings back the users of the backup.
settings: {}

# More variables, such as a setting from a Secret:
#   - name: MENZIL_INGEST_URL
#     valueFrom: {secretKeyRef: {name: postgres, key: url}}
extraEnv: []

# Secrets with files that the settings name. Each is mounted at /etc/menzil/secrets/SECRET.
extraSecrets: []

# With annotations, the pods get the service account NAME, such as for a web identity:
#   eks.amazonaws.com/role-arn: arn:aws:iam::ACCOUNT:role/ROLE
serviceAccount:
  annotations: {}

# Fails if a Secret or ConfigMap that these values name is missing or lacks a key.
# Turn it off if something else creates them during or after the installation.
checkReferences: true

# The Service NAME, for clients.
service:
  # ClusterIP, NodePort or LoadBalancer. Only ClusterIP includes the metrics port, which has no login.
  type: ClusterIP
  annotations: {}
  # For listeners that you add in `settings`, such as {name: resp, port: 6379}.
  extraPorts: []

# Lets Kubernetes evict only one node of a cluster at a time. A single node has no budget.
podDisruptionBudget:
  enabled: true

# Objects for the Prometheus Operator.
prometheus:
  # Scrapes every pod, as the jobs `menzil` and `menzil-objects`.
  podMonitor: false
  # The alerts of monitoring/alerts.yml, which need those jobs. They cover all releases, so enable them in only one.
  rules: false
  # Labels by which your Prometheus selects both objects.
  labels: {}

# The memory watermark follows the memory limit.
resources:
  requests: {cpu: 250m, memory: 1Gi}
  limits: {memory: 1Gi}

podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  # Makes the volume writable for that user.
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}

# By default, the pods of a cluster prefer different hosts.
affinity: {}
nodeSelector: {}
tolerations: []
# By default, the pods of a cluster prefer different zones. Your own constraints replace that preference.
topologySpreadConstraints: []
priorityClassName: ""
podAnnotations: {}
podLabels: {}
