# A pod in which to run `coterie restore`. It is not part of the kustomization, so set its image here.
# The pod exits after four hours, because the next backup may need the volume on another node.
apiVersion: v1
kind: Pod
metadata:
  name: coterie-restore
  labels: { app.kubernetes.io/name: coterie-restore, coterie-client: "true" }
spec:
  restartPolicy: Never
  terminationGracePeriodSeconds: 1
  automountServiceAccountToken: false
  enableServiceLinks: false
  securityContext:
    runAsNonRoot: true
    runAsUser: 7847
    runAsGroup: 7847
    fsGroup: 7847
    seccompProfile: { type: RuntimeDefault }
  containers:
    - name: restore
      image: coterie:0.16.0
      command: [sleep, 4h]
      env:
        - { name: COTERIE_AGENT, value: "coterie-api:7848" }
        - name: COTERIE_TOKEN
          valueFrom: { secretKeyRef: { name: coterie-backup, key: token } }
      resources:
        requests: { cpu: 100m, memory: 128Mi }
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: { drop: [ALL] }
      volumeMounts:
        - { name: backups, mountPath: /backups }
        - { name: tmp, mountPath: /tmp }
  volumes:
    - name: backups
      persistentVolumeClaim: { claimName: coterie-backups }
    - name: tmp
      emptyDir: {}
