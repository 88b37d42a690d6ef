# Restores the continuous backup into the volume of vaylix-0, before the StatefulSet exists; see
# ../README.md. Never run `kubectl delete -f` on this file: that would delete the volume, too.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  # The StatefulSet uses an existing claim of this name.
  name: data-vaylix-0
  labels: {app: vaylix}
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: {storage: 10Gi}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: vaylix-restore
  labels: {app: vaylix-restore}
spec:
  backoffLimit: 0
  template:
    metadata:
      # Not `vaylix`, which the Services and the disruption budget select.
      labels: {app: vaylix-restore}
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
        - name: restore
          image: vaylix
          imagePullPolicy: IfNotPresent
          # Add --to-time=TIME for an earlier state, or the flags that a failed Job has printed.
          # A volume that holds data is refused.
          command:
            - vaylix
            - backup
            - restore
            - --target-dir=/var/lib/vaylix
            - --target-key-file=/run/secrets/vaylix-key/key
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
            - {name: data, mountPath: /var/lib/vaylix}
            - {name: key, mountPath: /run/secrets/vaylix-key, readOnly: true}
            - {name: backup-key, mountPath: /run/secrets/vaylix-backup-key, readOnly: true}
      volumes:
        - name: data
          persistentVolumeClaim: {claimName: data-vaylix-0}
        - name: key
          secret: {secretName: vaylix-key, defaultMode: 0440}
        - name: backup-key
          secret: {secretName: vaylix-backup-key, defaultMode: 0440}
