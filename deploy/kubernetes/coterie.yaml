# Three members with a volume each. See docs/how-to/kubernetes.md for the secret and the image.
# By itself, this file serves the API only inside each pod; kustomization.yaml opens it to clients.
apiVersion: v1
kind: Service
metadata:
  name: coterie
  labels: { app.kubernetes.io/name: coterie }
spec:
  clusterIP: None                  # the name resolves to the addresses of all members
  publishNotReadyAddresses: true   # members have to find each other before they are ready
  selector: { app.kubernetes.io/name: coterie }
  ports:
    - { name: gossip, port: 7847, protocol: UDP }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: coterie
  labels: { app.kubernetes.io/name: coterie }
spec:
  maxUnavailable: 1
  selector:
    matchLabels: { app.kubernetes.io/name: coterie }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: coterie
  labels: { app.kubernetes.io/name: coterie }
spec:
  serviceName: coterie
  replicas: 3
  # The first pod is not ready until a second pod runs. With this policy, scaling starts and stops
  # pods at the same time, but an update still replaces one pod at a time.
  podManagementPolicy: Parallel
  selector:
    matchLabels: { app.kubernetes.io/name: coterie }
  template:
    metadata:
      labels: { app.kubernetes.io/name: coterie }
      annotations: { prometheus.io/scrape: "true", prometheus.io/port: "7849" }
    spec:
      # A leave can take 30 s. If you set COTERIE_HANDOVER, add its value.
      terminationGracePeriodSeconds: 45
      automountServiceAccountToken: false
      enableServiceLinks: false    # these variables would have the prefix of the settings
      securityContext:
        runAsNonRoot: true
        runAsUser: 7847
        runAsGroup: 7847
        fsGroup: 7847
        seccompProfile: { type: RuntimeDefault }
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: { app.kubernetes.io/name: coterie }
      containers:
        - name: agent
          image: coterie:0.16.0
          env:
            - name: COTERIE_ADVERTISE
              valueFrom: { fieldRef: { fieldPath: status.podIP } }
            - { name: COTERIE_JOIN, value: coterie }
            - { name: COTERIE_SECRET_FILE, value: /etc/coterie/secret }
            # A new pod without a network must not pass for a new, empty cluster.
            - { name: COTERIE_MIN_MEMBERS, value: "2" }
          ports:
            - { name: gossip, containerPort: 7847, protocol: UDP }
            - { name: health, containerPort: 7849 }
          startupProbe:            # reading a large volume can outlast the liveness probe
            httpGet: { path: /healthz, port: health }
            periodSeconds: 2
            failureThreshold: 150
          readinessProbe:
            httpGet: { path: /readyz, port: health }
            periodSeconds: 2
          livenessProbe:
            httpGet: { path: /healthz, port: health }
            timeoutSeconds: 5
          resources:
            requests: { cpu: 100m, memory: 256Mi }
            # Allow 1.5 times the steady size, plus 30 MiB. See docs/how-to/sizing.md.
            # limits: { memory: 384Mi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: data, mountPath: /var/lib/coterie }
            - { name: secret, mountPath: /etc/coterie, readOnly: true }
            - { name: tmp, mountPath: /tmp }
      volumes:
        - name: secret
          secret: { secretName: coterie, defaultMode: 0440 }
        - name: tmp
          emptyDir: {}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: { storage: 1Gi }
