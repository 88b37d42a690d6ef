# A cluster of three nodes. First create the password for the nodes and the administrator:
#   kubectl create secret generic vaylix --from-literal=password=...
#   kubectl apply -f deploy/kubernetes/vaylix.yaml
# Any node serves any request, so applications need only the Service:
#   vaylix://vaylix:9173
#   redis://vaylix:PASSWORD@vaylix:6379
# RESTORE and the CLUSTER commands need the leader, which a URL with all nodes finds:
#   vaylix://vaylix-0.vaylix-nodes:9173,vaylix-1.vaylix-nodes:9173,vaylix-2.vaylix-nodes:9173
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
      # The variables that Kubernetes derives from the service `vaylix` look like settings.
      enableServiceLinks: false
      # Shutdown takes five seconds at most; see --stop-timeout-seconds.
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {app: vaylix}
      containers:
        - name: vaylix
          # Built from deploy/Containerfile: load it into the nodes, or name your registry.
          image: vaylix
          imagePullPolicy: IfNotPresent
          ports:
            - {name: vtp, containerPort: 9173}
            - {name: redis, containerPort: 6379}
            - {name: http, containerPort: 9180}
          env:
            - name: VAYLIX_NODE_ID
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            - name: VAYLIX_CLUSTER_PEERS
              value: >-
                vaylix-0@vaylix-0.vaylix-nodes:9173,vaylix-1@vaylix-1.vaylix-nodes:9173,vaylix-2@vaylix-2.vaylix-nodes:9173
            - {name: VAYLIX_FOLLOWER_MODE, value: serve}
            - {name: VAYLIX_LISTEN, value: "resp=0.0.0.0:6379"}
            - {name: VAYLIX_PASSWORD_FILE, value: /run/secrets/vaylix/password}
            - {name: VAYLIX_HTTP_BIND, value: "0.0.0.0:9180"}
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
            - {name: password, mountPath: /run/secrets/vaylix, readOnly: true}
      volumes:
        - name: password
          secret: {secretName: vaylix}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
