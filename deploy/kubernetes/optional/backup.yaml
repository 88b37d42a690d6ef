# Fetches a dump each night onto a volume of its own, and keeps the newest seven. Dumps are not
# encrypted. It needs the user `backup` and the Secret `vaylix-backup`; see ../README.md.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: vaylix-backups
  labels: {app: vaylix-backup}
spec:
  accessModes: [ReadWriteOnce]
  resources:
    # For eight dumps: the oldest is removed only after a new one is complete.
    requests: {storage: 20Gi}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: vaylix-backup
  labels: {app: vaylix-backup}
spec:
  schedule: "17 2 * * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 3
      # A job that hangs would prevent all later ones.
      activeDeadlineSeconds: 3600
      template:
        metadata:
          # Not `vaylix`, which the Services and the disruption budget select.
          labels: {app: vaylix-backup}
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
            - name: backup
              image: vaylix
              imagePullPolicy: IfNotPresent
              command:
                - sh
                - -ec
                - |
                  umask 077
                  cd /var/backups/vaylix
                  # A job that was started by hand may run at the same time.
                  find . -maxdepth 1 -name '*.partial' -mmin +120 -delete
                  partial=$(mktemp XXXXXX.partial)
                  trap 'rm -f "$partial"' EXIT
                  set -- ${VAYLIX_SSL:+--ssl --tls-ca-cert "$VAYLIX_TLS_PEER_CA"}
                  own=/run/secrets/vaylix-backup-tls
                  if [ -n "$VAYLIX_SSL" ] && [ -e $own/tls.crt ]; then
                    set -- "$@" --tls-client-cert $own/tls.crt --tls-client-key $own/tls.key
                  fi
                  vaylix-client "$@" backup >"$partial"
                  sync "$partial"
                  mv "$partial" "nightly-$(date -u +%Y%m%dT%H%M%S.%3NZ).json"
                  sync .
                  ls -1t nightly-*.json | tail -n +8 | xargs -r rm --
              envFrom:
                - configMapRef: {name: vaylix-tls, optional: true}
              env:
                - {name: VAYLIX_URL, value: "vaylix://vaylix:9173"}
                - {name: VAYLIX_USER, value: backup}
                - {name: VAYLIX_PASSWORD_FILE, value: /run/secrets/vaylix-backup/password}
              resources:
                requests: {cpu: 100m, memory: 128Mi}
                limits: {memory: 256Mi}
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities: {drop: [ALL]}
              volumeMounts:
                - {name: backups, mountPath: /var/backups/vaylix}
                - {name: password, mountPath: /run/secrets/vaylix-backup, readOnly: true}
                - {name: tls, mountPath: /run/secrets/vaylix-tls, readOnly: true}
                - {name: client-tls, mountPath: /run/secrets/vaylix-backup-tls, readOnly: true}
          volumes:
            - name: backups
              persistentVolumeClaim: {claimName: vaylix-backups}
            - name: password
              secret: {secretName: vaylix-backup, defaultMode: 0440}
            - name: tls
              secret:
                secretName: vaylix-tls
                optional: true
                # The job does not get the nodes' private key.
                items: [{key: ca.crt, path: ca.crt}]
            # For servers that demand client certificates.
            - name: client-tls
              secret: {secretName: vaylix-backup-tls, optional: true, defaultMode: 0440}
