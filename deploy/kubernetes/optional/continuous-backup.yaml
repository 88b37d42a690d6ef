# Turns on the continuous backup of the nodes, and checks each night that it can be restored. It needs
# your bucket below, and the Secrets `vaylix-backup-key` and `vaylix-s3`; see ../README.md.
apiVersion: v1
kind: ConfigMap
metadata:
  name: vaylix-continuous-backup
  labels: {app: vaylix}
data:
  VAYLIX_BACKUP_URL: s3://BUCKET/PREFIX
  VAYLIX_BACKUP_KEY_FILE: /run/secrets/vaylix-backup-key/backup.key
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: vaylix-verify
  labels: {app: vaylix-verify}
spec:
  schedule: "17 4 * * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 1
      # A job that hangs would prevent all later ones.
      activeDeadlineSeconds: 21600
      template:
        metadata:
          # Not `vaylix`, which the Services and the disruption budget select.
          labels: {app: vaylix-verify}
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          enableServiceLinks: false
          securityContext:
            runAsNonRoot: true
            runAsUser: 65532
            runAsGroup: 65532
            fsGroup: 65532
            fsGroupChangePolicy: OnRootMismatch
            seccompProfile: {type: RuntimeDefault}
          containers:
            - name: verify
              image: vaylix
              imagePullPolicy: IfNotPresent
              command: [vaylix, backup, verify]
              env:
                - {name: TMPDIR, value: /var/lib/vaylix-verify}
              envFrom:
                - configMapRef: {name: vaylix-continuous-backup}
                - secretRef: {name: vaylix-s3, optional: true}
              # It holds all data in memory, as a node does.
              resources:
                requests: {cpu: 500m, memory: 512Mi}
                limits: {memory: 2Gi}
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities: {drop: [ALL]}
              volumeMounts:
                - {name: scratch, mountPath: /var/lib/vaylix-verify}
                - {name: backup-key, mountPath: /run/secrets/vaylix-backup-key, readOnly: true}
          volumes:
            - name: scratch
              emptyDir: {}
            - name: backup-key
              secret: {secretName: vaylix-backup-key, defaultMode: 0440}
