# A nightly backup, which is kept for two weeks.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: coterie-backups
  labels: { app.kubernetes.io/name: coterie-backup }
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: { storage: 10Gi }
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: coterie-backup
  labels: { app.kubernetes.io/name: coterie-backup }
spec:
  schedule: "17 3 * * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 4
      # Without a deadline, a job that is stuck would block all later backups.
      activeDeadlineSeconds: 3600
      template:
        metadata:
          labels: { app.kubernetes.io/name: coterie-backup, coterie-client: "true" }
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          enableServiceLinks: false
          securityContext:
            runAsNonRoot: true
            runAsUser: 7847
            runAsGroup: 7847
            fsGroup: 7847
            seccompProfile: { type: RuntimeDefault }
          containers:
            - name: backup
              image: coterie:0.16.0
              # Because of -e, old backups are deleted only after a new backup has succeeded.
              command:
                - sh
                - -ec
                - |
                  coterie backup "/backups/$(date -u +%Y-%m-%dT%H%M%SZ).backup"
                  find /backups -maxdepth 1 -name '*.backup' -mtime +13 -delete
              env:
                - { name: COTERIE_AGENT, value: coterie-api }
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
          volumes:
            - name: backups
              persistentVolumeClaim: { claimName: coterie-backups }
