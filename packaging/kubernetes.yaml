# One node, without Helm; see docs/guides/kubernetes.md. Set `image` below, then:
#   kubectl create secret generic menzil-single --from-literal=username=app --from-literal=password=...
#   kubectl apply -f packaging/kubernetes.yaml
# To upgrade a node that is named `menzil`, as in release 0.2.0, keep that name and with it the volume:
#   sed s/menzil-single/menzil/ packaging/kubernetes.yaml | kubectl apply -f -
apiVersion: v1
kind: Service
metadata:
  name: menzil-single
spec:
  selector:
    app.kubernetes.io/name: menzil-single
  ports:
    - {name: amqp, port: 5672}
    - {name: mqtt, port: 1883}
    - {name: stream, port: 5552}
    - {name: http, port: 15672}
    - {name: metrics, port: 15692}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: menzil-single
spec:
  serviceName: menzil-single
  # A second replica would be a separate broker. For a cluster, use kubernetes-cluster.yaml.
  replicas: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: menzil-single
  template:
    metadata:
      labels:
        app.kubernetes.io/name: menzil-single
    spec:
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 60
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
            # These two apply only to an empty data directory.
            - name: MENZIL_DEFAULT_USER
              valueFrom:
                secretKeyRef: {name: menzil-single, key: username}
            - name: MENZIL_DEFAULT_PASS
              valueFrom:
                secretKeyRef: {name: menzil-single, key: password}
            # The clients of a sidecar proxy count as local.
            - {name: MENZIL_GUEST, value: "false"}
            - {name: MENZIL_MQTT_ANONYMOUS, value: never}
          ports:
            - {name: amqp, containerPort: 5672}
            - {name: mqtt, containerPort: 1883}
            - {name: stream, containerPort: 5552}
            - {name: http, containerPort: 15672}
            - {name: metrics, containerPort: 15692}
          # An interrupted recovery starts over, so allow it an hour.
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
          readinessProbe:
            exec:
              command: [menzil, ctl, check_in_service]
            timeoutSeconds: 5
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
