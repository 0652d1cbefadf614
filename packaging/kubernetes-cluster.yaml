# Three nodes that form a cluster by themselves, without Helm; see docs/guides/kubernetes.md. Set `image` below, then:
#   kubectl create secret generic menzil --from-literal=username=app --from-literal=password=... \
#     --from-literal=cluster-secret=$(openssl rand -hex 32)
#   kubectl apply -f packaging/kubernetes-cluster.yaml
apiVersion: v1
kind: Service
metadata:
  name: menzil
spec:
  selector:
    app.kubernetes.io/name: menzil
  ports:
    - {name: amqp, port: 5672}
    - {name: mqtt, port: 1883}
    - {name: stream, port: 5552}
    - {name: http, port: 15672}
    - {name: metrics, port: 15692}
---
# Gives each pod the name at which the others reach it.
apiVersion: v1
kind: Service
metadata:
  name: menzil-nodes
spec:
  clusterIP: None
  # A pod is not ready until it has found the others.
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: menzil
  ports:
    - {name: cluster, port: 25672}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: menzil
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: menzil
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: menzil
spec:
  serviceName: menzil-nodes
  # Keep MENZIL_CLUSTER_PEERS in step with this.
  replicas: 3
  # No pod becomes ready alone, so none may wait for another.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      app.kubernetes.io/name: menzil
  template:
    metadata:
      labels:
        app.kubernetes.io/name: menzil
    spec:
      automountServiceAccountToken: false
      # The wait of `preStop` below, and a minute to hand over and stop.
      terminationGracePeriodSeconds: 660
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    app.kubernetes.io/name: menzil
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: menzil
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        # Makes the volume writable for that user.
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: menzil
          image: menzil
          imagePullPolicy: IfNotPresent
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            # The volumes store these addresses, so an existing cluster cannot be renamed.
            - name: MENZIL_CLUSTER
              value: $(POD_NAME).menzil-nodes:25672
            - name: MENZIL_CLUSTER_PEERS
              value: menzil-0.menzil-nodes:25672,menzil-1.menzil-nodes:25672,menzil-2.menzil-nodes:25672
            - name: MENZIL_CLUSTER_SECRET
              valueFrom:
                secretKeyRef: {name: menzil, key: cluster-secret}
            # These two apply only when the cluster is founded.
            - name: MENZIL_DEFAULT_USER
              valueFrom:
                secretKeyRef: {name: menzil, key: username}
            - name: MENZIL_DEFAULT_PASS
              valueFrom:
                secretKeyRef: {name: menzil, key: password}
            # The clients of a sidecar proxy count as local.
            - {name: MENZIL_GUEST, value: "false"}
            - {name: MENZIL_MQTT_ANONYMOUS, value: never}
          ports:
            - {name: amqp, containerPort: 5672}
            - {name: mqtt, containerPort: 1883}
            - {name: stream, containerPort: 5552}
            - {name: http, containerPort: 15672}
            - {name: metrics, containerPort: 15692}
            - {name: cluster, containerPort: 25672}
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
          # A restarted pod is ready once its replicas have caught up, so a rolling update waits for that.
          readinessProbe:
            httpGet: {path: /api/health/checks/ready-to-serve-clients, port: http}
            timeoutSeconds: 5
          # Waits while a quorum depends on this pod, as when another has fallen behind since.
          lifecycle:
            preStop:
              exec:
                command: [menzil, ctl, await_online_quorum_plus_one, --timeout, "600"]
          # The memory watermark follows this limit.
          resources:
            requests: {cpu: 250m, memory: 1Gi}
            limits: {memory: 1Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - {name: data, mountPath: /var/lib/menzil}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - {name: tmp, emptyDir: {}}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
