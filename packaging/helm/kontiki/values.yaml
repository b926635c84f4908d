# docs/operations/helm.md describes installation and operation.

# The number of data pods: 1, 3 or 5. Change it at any time. With a witness, it must be 2.
replicas: 3

# A third voter for two data pods, which stores no keys. Read docs/operations/two-sites.md first.
# It mounts root's password, to replace its own member, but gets no secrets of the archive.
witness:
  # Fixed at installation.
  enabled: false
  # Rejects writes while a data pod is down, also during an upgrade, instead of storing one copy.
  requireTwoCopies: false
  # These replace the top-level values of the same names for the witness.
  persistence:
    size: 1Gi
    storageClass: ""
  resources:
    requests: {cpu: 100m, memory: 64Mi}
    limits: {memory: 256Mi}
  nodeAffinity: {}
  nodeSelector: {}
  tolerations: []
  topologySpreadConstraints: []
  extraEnv: []
  extraVolumes: []
  extraVolumeMounts: []

image:
  # Build the image from packaging/Containerfile, and push it to your registry. An installation
  # needs a repository, without a tag, and so does `helm template`. If it is empty, an upgrade keeps
  # the one that the release runs.
  repository: ""
  # Defaults to the chart's appVersion.
  tag: ""
  # Takes precedence over the tag.
  digest: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# Replaces the name of the StatefulSet and the client Service. Fixed at installation. Each alias of
# this chart in a parent chart needs its own.
fullnameOverride: ""
clusterDomain: cluster.local

# Server flags without the leading dashes; see docs/reference/configuration.md.
config:
  # Without compaction, the history grows until the volume is full.
  auto-compaction-retention: 1h

# Before each installation and upgrade, a Job runs the image to validate `config`. It mounts no
# volumes and reads no Secrets, so it checks neither files nor the archive. Disable it if the Job
# cannot run, as when a parent chart creates the image pull Secret in the same installation.
# The pods of both hooks use podLabels, nodeAffinity, nodeSelector, tolerations, podSecurityContext,
# imagePullSecrets and reconcilerResources, but not podAnnotations or priorityClassName. A selector
# that includes app.kubernetes.io/name=kontiki does not match them.
checkHook:
  enabled: true

# Variables, volumes and mounts for the server's container, in the format of a pod's specification.
# For example, HTTPS_PROXY, or SSL_CERT_FILE and a ConfigMap with a private CA.
extraEnv: []
extraVolumes: []
extraVolumeMounts: []

# Mounts an emptyDir volume at /tmp, as the working directory of `kubectl exec`. With it,
# `kubectl drain` needs --delete-emptydir-data.
tmpVolume:
  enabled: true

# The chart renders only with authentication (auth.enabled or tls.client.requireCertificate) and
# networkPolicy.clientsFrom. Set this to accept that one of them is missing. Without both, every
# pod in every namespace can read and write all keys. It lifts no restriction that you have set.
allowOpenAccess: false

tls:
  # Encrypts client and peer traffic. Fixed at installation. cert-manager issues each certificate
  # that has no existingSecret. An existing Secret needs the keys tls.crt, tls.key and ca.crt.
  # Its certificate must allow serverAuth and clientAuth, and list *.NAME-peers.NAMESPACE.svc. The
  # one for clients must also list the names that they use.
  enabled: false
  client:
    existingSecret: ""
    # An issuer that sets ca.crt, such as {name: my-ca, kind: ClusterIssuer}. By default, the chart
    # creates a CA.
    issuerRef: {}
    # Additional names for the certificate that cert-manager issues.
    extraDnsNames: []
    # Requires each client to present a certificate that ca.crt has signed.
    requireCertificate: false
  peer:
    # Its CA must sign nothing else, because each of its certificates can act as a member.
    existingSecret: ""

auth:
  # Creates the user root and enables authentication before the pods become ready.
  enabled: false
  # The Secret with the password of root. Required if authentication is enabled.
  existingSecret: ""
  passwordKey: password

# Continuous backup; see docs/operations/continuous-backup.md.
archive:
  # Either an s3://, gs:// or az:// URL, or a ReadWriteMany PersistentVolumeClaim.
  url: ""
  existingClaim: ""
  # S3 settings, such as {AWS_REGION: eu-west-1, AWS_ENDPOINT_URL: "https://s3.example.com"}.
  env: {}
  # A Secret with AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY. Not needed with a workload identity.
  credentialsSecret: ""
  # A Secret whose entry `key` encrypts the archive. Keep a copy outside the cluster.
  keySecret: ""
  interval: 3s
  snapshotInterval: 6h
  retention: 168h

# See docs/operations/audit-log.md.
audit:
  enabled: false
  # `file` writes up to 1.1 GiB to the data volume. `stdout` leaves retention to your log collector.
  output: stdout
  # Key prefixes whose reads are recorded too.
  readPrefixes: []

serviceAccount:
  # For example, the role of a workload identity.
  annotations: {}

# Fixed at installation. To grow a volume, edit its PersistentVolumeClaim.
persistence:
  size: 20Gi
  # Defaults to the cluster's default StorageClass.
  storageClass: ""

resources:
  requests: {cpu: 500m, memory: 1Gi}
  limits: {memory: 2Gi}
reconcilerResources:
  requests: {cpu: 10m, memory: 32Mi}
  limits: {memory: 128Mi}

# Bounds how long a terminating pod waits until it can stop without harming the quorum.
terminationGracePeriodSeconds: 600

# Timing of the probes. A pod that waits for a quorum to join is restarted when the startup probe
# gives up, and then continues to wait.
probes:
  startup: {periodSeconds: 5, timeoutSeconds: 5, failureThreshold: 360}
  liveness: {periodSeconds: 10, timeoutSeconds: 10, failureThreshold: 6}
  readiness: {periodSeconds: 5, timeoutSeconds: 5, failureThreshold: 3}

antiAffinity:
  # `required` leaves a pod pending if every node or zone has a member. `preferred` lets them share.
  # A single member always uses `preferred`.
  mode: required
  topologyKey: kubernetes.io/hostname
nodeAffinity: {}
nodeSelector: {}
tolerations: []
topologySpreadConstraints: []
priorityClassName: ""
podAnnotations: {}
podLabels: {}

# On OpenShift, set runAsUser, runAsGroup and fsGroup to null.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}

service:
  type: ClusterIP
  annotations: {}

# Node drains evict one member at a time.
podDisruptionBudget:
  enabled: true

# Restricts the peer port to the members, and the client port to them and clientsFrom.
networkPolicy:
  enabled: true
  # The NetworkPolicy peers that may reach the client port, such as [{podSelector: {}}] for all pods
  # of this namespace. Empty allows all, and needs allowOpenAccess.
  clientsFrom: []
  # The peers that may reach the metrics port, which serves no keys. Empty allows all.
  metricsFrom: []

# These need the Prometheus Operator. Set the labels that your Prometheus selects. The job is
# NAMESPACE/NAME.
serviceMonitor:
  enabled: false
  interval: 30s
  labels: {}
# The alert rules, which need the ServiceMonitor.
prometheusRule:
  enabled: false
  labels: {}
