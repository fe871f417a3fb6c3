# The application's own port, for its users.
apiVersion: v1
kind: Service
metadata:
  name: shop
  labels: { app.kubernetes.io/name: shop }
spec:
  selector: { app.kubernetes.io/name: shop }
  ports:
    - { name: http, port: 8000, targetPort: http }
---
# The name of this Service resolves to all pods, because members must meet before they are ready.
apiVersion: v1
kind: Service
metadata:
  name: shop-members
  labels: { app.kubernetes.io/name: shop }
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: { app.kubernetes.io/name: shop }
  ports:
    - { name: gossip, port: 21000, protocol: UDP }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: shop
  labels: { app.kubernetes.io/name: shop }
spec:
  maxUnavailable: 1
  selector:
    matchLabels: { app.kubernetes.io/name: shop }
---
# The pods have no volumes, so the data exists only while at least one pod runs.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: shop
  labels: { app.kubernetes.io/name: shop }
spec:
  # A write needs two pods, so three pods keep accepting writes while one is down.
  replicas: 3
  # An old pod stops only after its replacement has the data.
  strategy:
    type: RollingUpdate
    rollingUpdate: { maxSurge: 1, maxUnavailable: 0 }
  selector:
    matchLabels: { app.kubernetes.io/name: shop }
  template:
    metadata:
      labels: { app.kubernetes.io/name: shop }
      annotations: { prometheus.io/scrape: "true", prometheus.io/port: "7849" }
    spec:
      # This covers the preStop hook, 10 s for open requests and 30 s for the leave.
      terminationGracePeriodSeconds: 50
      automountServiceAccountToken: false
      enableServiceLinks: false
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
            matchLabels: { app.kubernetes.io/name: shop }
          matchLabelKeys: [pod-template-hash]
      containers:
        - name: shop
          image: shop:1
          command: [uvicorn, --factory, "production:main", --host, 0.0.0.0, --workers, "2"]
          args:
            - --timeout-graceful-shutdown=10
            # By default, uvicorn kills a worker that starts slowly on a busy node.
            - --timeout-worker-healthcheck=60
          env:
            - { name: SHOP_HOSTS, value: shop-members }
            - { name: SHOP_SECRET_FILE, value: /etc/shop/secret }
            # Both numbers must exceed the number of workers, so that they include a second pod.
            - { name: SHOP_MIN_MEMBERS, value: "3" }
            - { name: SHOP_ACKS, value: "3" }
            - name: SHOP_ZONE
              valueFrom: { fieldRef: { fieldPath: spec.nodeName } }
          ports:
            - { name: http, containerPort: 8000 }
            - { name: health, containerPort: 7849 }
            # The workers also use the UDP ports 21001 to 21015.
            - { name: gossip, containerPort: 21000, protocol: UDP }
          startupProbe:
            httpGet: { path: /healthz, port: health }
            periodSeconds: 2
            failureThreshold: 150
          readinessProbe:
            httpGet: { path: /readyz, port: http }
            periodSeconds: 2
            timeoutSeconds: 2
          livenessProbe:
            httpGet: { path: /healthz, port: health }
            timeoutSeconds: 5
          lifecycle:
            # Keep serving until the Service has stopped sending new connections.
            preStop: { sleep: { seconds: 5 } }
          resources:
            # Each worker holds its own copy of the replicated data.
            requests: { cpu: 250m, memory: 512Mi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: secret, mountPath: /etc/shop, readOnly: true }
            - { name: tmp, mountPath: /tmp }
      volumes:
        - name: secret
          secret: { secretName: shop, defaultMode: 0440 }
        - name: tmp
          emptyDir: {}
