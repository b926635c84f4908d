# Runs the ledger with three voters. Set `image`, `storage` and `resources`, and create the Secret
# `ledger` first. docs/library/kubernetes.md has the steps, and explains scaling and recovery.

apiVersion: v1
kind: Service
metadata:
  name: ledger
spec:
  selector: {app.kubernetes.io/name: ledger}
  ports:
    - {name: http, port: 8000, targetPort: http}
---
# Gives each pod a DNS name, such as ledger-0.ledger-peers. No pod is ready before the seeds have
# reached each other, so the names must not depend on readiness.
apiVersion: v1
kind: Service
metadata:
  name: ledger-peers
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: ledger}
  ports:
    - {name: http, port: 8000, targetPort: http}
---
# Node drains evict one pod at a time, however many there are, because any two may be voters.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: ledger
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: ledger}
---
# The ledger neither authenticates its clients nor encrypts their requests.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: ledger
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: ledger}
  policyTypes: [Ingress]
  ingress:
    - ports:
        - {port: http}
      from:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: ledger}
        - podSelector:
            matchLabels: {ledger-client: "true"}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: ledger
spec:
  serviceName: ledger-peers
  replicas: 3
  # The first pod cannot become ready without the other seeds.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app.kubernetes.io/name: ledger}
  template:
    metadata:
      labels: {app.kubernetes.io/name: ledger}
    spec:
      # Covers the `preStop` delay, ten seconds for open requests, and LEDGER_LEAVE_SECONDS.
      terminationGracePeriodSeconds: 90
      automountServiceAccountToken: false
      # No two voters may share a node. The rule covers all pods, so six replicas need six nodes.
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app.kubernetes.io/name: ledger}
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: ledger
          # Replace the registry with yours. This reserved name never resolves.
          image: registry.invalid/ledger:1
          workingDir: /etc/ledger
          # The names have no namespace, so a copy in another namespace cannot reach this cluster.
          args:
            - /var/lib/ledger/data
            - $(POD_NAME).ledger-peers:8000
            # The seeds stay the same at any number of replicas.
            - ledger-0.ledger-peers:8000
            - ledger-1.ledger-peers:8000
            - ledger-2.ledger-peers:8000
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - {name: LEDGER_LISTEN, value: "0.0.0.0:8000"}
            - {name: LEDGER_LEAVE_SECONDS, value: "60"}
            # Without a writable directory, SQLite keeps large sorts in memory.
            - {name: SQLITE_TMPDIR, value: /var/lib/ledger}
            # For `kubectl exec POD -- kontiki admin`.
            - {name: KONTIKI_ADMIN_ENDPOINTS, value: "127.0.0.1:8000"}
            - name: KONTIKI_ADMIN_TOKEN
              valueFrom: {secretKeyRef: {name: ledger, key: admin.token}}
          ports:
            - {name: http, containerPort: 8000}
          # /livez passes while the node waits for its seeds or for a quorum. /readyz needs both.
          livenessProbe:
            httpGet: {path: /livez, port: http}
            periodSeconds: 10
            timeoutSeconds: 10
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 3
          # The Service needs a moment to stop sending new connections.
          lifecycle:
            preStop:
              sleep: {seconds: 5}
          resources:
            requests: {cpu: 500m, memory: 512Mi}
            limits: {memory: 1Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/ledger}
            - {name: secret, mountPath: /etc/ledger, readOnly: true}
      volumes:
        - name: secret
          secret: {secretName: ledger, defaultMode: 0440}
  # The claims outlive their pods. With `whenScaled: Delete`, scaling to zero would delete all data.
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
