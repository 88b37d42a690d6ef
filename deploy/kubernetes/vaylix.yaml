# A cluster of three nodes. It needs the Secrets `vaylix`, `vaylix-replication` and `vaylix-key`:
# README.md in this folder has the steps for a new cluster and for an upgrade.
apiVersion: v1
kind: ConfigMap
metadata:
  name: vaylix
  labels: {app: vaylix}
data:
  # A reload applies changes of this file, unlike those of variables; see README.md.
  vaylix.toml: |
    # README.md adds up what the volume holds.
    wal-retain-bytes = "1GiB"
    audit-retain-files = 3
---
apiVersion: v1
kind: Service
metadata:
  name: vaylix-nodes
  labels: {app: vaylix}
spec:
  # Headless: gives each node its own DNS name. They must find each other before they are ready.
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: vaylix}
  ports:
    - {name: vtp, port: 9173}
    # Here, so that Prometheus also scrapes a node that is not ready.
    - {name: metrics, port: 9180}
---
apiVersion: v1
kind: Service
metadata:
  name: vaylix
  labels: {app: vaylix}
spec:
  # Any node that is ready: it leads, or follows a leader and has caught up.
  selector: {app: vaylix}
  ports:
    - {name: vtp, port: 9173}
    - {name: redis, port: 6379}
---
apiVersion: v1
kind: Service
metadata:
  name: vaylix-redis
  labels: {app: vaylix}
spec:
  # Each node has its own script cache, so a Redis client stays at one node. The Service `vaylix`
  # has no affinity, since Vaylix's own clients reconnect to reach another node.
  sessionAffinity: ClientIP
  sessionAffinityConfig:
    clientIP: {timeoutSeconds: 86400}
  selector: {app: vaylix}
  ports:
    - {name: redis, port: 6379}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: vaylix
spec:
  # Of three nodes, two must be up to acknowledge a write.
  maxUnavailable: 1
  selector:
    matchLabels: {app: vaylix}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: vaylix
  labels: {app: vaylix}
spec:
  serviceName: vaylix-nodes
  replicas: 3
  # Bootstrap needs all initial members, so no pod may wait for another to be ready.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app: vaylix}
  template:
    metadata:
      labels: {app: vaylix}
    spec:
      automountServiceAccountToken: false
      # The variables that Kubernetes derives from the service `vaylix` look like settings.
      enableServiceLinks: false
      # Shutdown takes five seconds at most; see --stop-timeout-seconds.
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        # Otherwise each mount opens all files to the group.
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {app: vaylix}
      initContainers:
        # For a volume that holds its own key. It can be interrupted, and does nothing on others.
        - name: move-key
          image: vaylix
          imagePullPolicy: IfNotPresent
          command:
            - sh
            - -ec
            - |
              [ -e /var/lib/vaylix/storage.key ] || exit 0
              vaylix keys rewrap --data-dir /var/lib/vaylix --new-key-file /run/secrets/vaylix-key/key
              rm /var/lib/vaylix/storage.key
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
      containers:
        - name: vaylix
          # Built from deploy/Containerfile: load it into the nodes, or name your registry.
          image: vaylix
          imagePullPolicy: IfNotPresent
          ports:
            - {name: vtp, containerPort: 9173}
            - {name: redis, containerPort: 6379}
            - {name: http, containerPort: 9180}
          envFrom:
            # From optional/tls.yaml.
            - configMapRef: {name: vaylix-tls, optional: true}
            # From optional/continuous-backup.yaml.
            - configMapRef: {name: vaylix-continuous-backup, optional: true}
            - secretRef: {name: vaylix-s3, optional: true}
          env:
            - name: VAYLIX_NODE_ID
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            - name: VAYLIX_CLUSTER_PEERS
              value: >-
                vaylix-0@vaylix-0.vaylix-nodes:9173,vaylix-1@vaylix-1.vaylix-nodes:9173,vaylix-2@vaylix-2.vaylix-nodes:9173
            - {name: VAYLIX_CONFIG, value: /run/config/vaylix/vaylix.toml}
            - {name: VAYLIX_LISTEN, value: "resp=0.0.0.0:6379"}
            - {name: VAYLIX_PASSWORD_FILE, value: /run/secrets/vaylix/password}
            - name: VAYLIX_REPLICATION_PASSWORD_FILE
              value: /run/secrets/vaylix-replication/replication-password
            - {name: VAYLIX_HTTP_BIND, value: "0.0.0.0:9180"}
            - {name: VAYLIX_KEY_FILE, value: /run/secrets/vaylix-key/key}
            # For `kubectl exec`, whose user can read the password anyway.
            - {name: VAYLIX_LOCAL_SOCKET, value: /var/lib/vaylix/server.sock}
          # Recovery reads the whole log before the server listens.
          startupProbe:
            httpGet: {path: /livez, port: http}
            periodSeconds: 2
            failureThreshold: 300
          livenessProbe:
            httpGet: {path: /livez, port: http}
            timeoutSeconds: 3
          # No node is ready during an election, so three failures must take longer than one.
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 3
            failureThreshold: 3
            timeoutSeconds: 3
          # The Service needs a moment to stop sending new connections to a pod that ends.
          lifecycle:
            preStop:
              exec: {command: [sleep, "5"]}
          resources:
            requests: {cpu: 500m, memory: 512Mi}
            limits: {memory: 2Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/vaylix}
            # Without `subPath`, so that Kubernetes updates the files.
            - {name: config, mountPath: /run/config/vaylix, readOnly: true}
            - {name: password, mountPath: /run/secrets/vaylix, readOnly: true}
            - {name: replication, mountPath: /run/secrets/vaylix-replication, readOnly: true}
            - {name: key, mountPath: /run/secrets/vaylix-key, readOnly: true}
            - {name: tls, mountPath: /run/secrets/vaylix-tls, readOnly: true}
            - {name: backup-key, mountPath: /run/secrets/vaylix-backup-key, readOnly: true}
      volumes:
        - name: config
          configMap: {name: vaylix}
        - name: password
          secret: {secretName: vaylix, defaultMode: 0440}
        - name: replication
          secret: {secretName: vaylix-replication, defaultMode: 0440}
        - name: key
          secret:
            secretName: vaylix-key
            defaultMode: 0440
            # With this the pod does not start if the Secret lacks the entry.
            items: [{key: key, path: key}]
        - name: tls
          secret: {secretName: vaylix-tls, defaultMode: 0440, optional: true}
        - name: backup-key
          secret: {secretName: vaylix-backup-key, defaultMode: 0440, optional: true}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
