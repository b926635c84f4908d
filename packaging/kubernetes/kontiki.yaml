# A three-member cluster, with one node and one volume per member. Set `image`, `storage` and
# `resources`, then run:
#
#   kubectl apply --filename packaging/kubernetes/kontiki.yaml
#   kubectl exec kontiki-0 -- kontiki status --cluster
#
# Pods in this namespace with the label kontiki-client=true can connect to kontiki:2379. See
# docs/operations/kubernetes.md to replace a member, scale the cluster or enable TLS.

apiVersion: v1
kind: Service
metadata:
  name: kontiki
  labels: {app.kubernetes.io/name: kontiki}
spec:
  selector: {app.kubernetes.io/name: kontiki}
  ports:
    - {name: client, port: 2379, targetPort: client}
---
# Headless Service that gives each pod a DNS name, such as kontiki-0.kontiki-peers. Members must be
# able to reach each other before they are ready.
apiVersion: v1
kind: Service
metadata:
  name: kontiki-peers
  labels: {app.kubernetes.io/name: kontiki}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: kontiki}
  ports:
    - {name: client, port: 2379, targetPort: client}
    - {name: peer, port: 2380, targetPort: peer}
---
# Node drains evict one member at a time and wait until it is ready again.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: kontiki
  labels: {app.kubernetes.io/name: kontiki}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: kontiki}
---
# Without authentication, anyone who can reach the client port has full access. Without TLS, anyone
# who can reach the peer port can impersonate a member.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: kontiki
  labels: {app.kubernetes.io/name: kontiki}
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: kontiki}
  policyTypes: [Ingress]
  ingress:
    - ports:
        - {port: client}
      from:
        - podSelector:
            matchLabels: {kontiki-client: "true"}
    - ports:
        - {port: client}
        - {port: peer}
      from:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: kontiki}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: kontiki
  labels: {app.kubernetes.io/name: kontiki}
spec:
  serviceName: kontiki-peers
  replicas: 3
  # The first pod cannot become ready without a quorum.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app.kubernetes.io/name: kontiki}
  template:
    metadata:
      labels: {app.kubernetes.io/name: kontiki}
    spec:
      # A leader transfers leadership before it exits.
      terminationGracePeriodSeconds: 60
      automountServiceAccountToken: false
      # Service links would inject variables such as KONTIKI_PORT, which look like configuration.
      enableServiceLinks: false
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app.kubernetes.io/name: kontiki}
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: kontiki
          # Replace the registry with yours. This reserved name never resolves.
          image: registry.invalid/kontiki:0.2.0
          args: [serve]
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: POD_NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - {name: KONTIKI_NAME, value: $(POD_NAME)}
            # Use a subdirectory, which the server creates with mode 0700.
            - {name: KONTIKI_DATA_DIR, value: /var/lib/kontiki/data}
            - {name: KONTIKI_LISTEN_CLIENT_URLS, value: "http://0.0.0.0:2379"}
            - name: KONTIKI_ADVERTISE_CLIENT_URLS
              value: "http://$(POD_NAME).kontiki-peers.$(POD_NAMESPACE).svc:2379"
            - {name: KONTIKI_LISTEN_PEER_URLS, value: "http://0.0.0.0:2380"}
            - {name: KONTIKI_INITIAL_ADVERTISE_PEER_URLS, value: "http://$(POD_NAME).kontiki-peers:2380"}
            # Without compaction, the history grows until the volume is full.
            - {name: KONTIKI_AUTO_COMPACTION_RETENTION, value: 1h}
            # Used when a member starts with an empty volume. Add new pods here before scaling up.
            - name: KONTIKI_INITIAL_CLUSTER
              value: "kontiki-0=http://kontiki-0.kontiki-peers:2380,\
                kontiki-1=http://kontiki-1.kontiki-peers:2380,\
                kontiki-2=http://kontiki-2.kontiki-peers:2380"
          ports:
            - {name: client, containerPort: 2379}
            - {name: peer, containerPort: 2380}
          # /livez checks only the local member, so a pod is not restarted while it waits for a
          # leader. /readyz requires a leader.
          startupProbe:
            httpGet: {path: /livez, port: client}
            periodSeconds: 5
            failureThreshold: 360
          livenessProbe:
            httpGet: {path: /livez, port: client}
            periodSeconds: 10
            timeoutSeconds: 10
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: client}
            periodSeconds: 5
            timeoutSeconds: 5
          resources:
            requests: {cpu: 500m, memory: 1Gi}
            limits: {memory: 2Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/kontiki}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 20Gi}
