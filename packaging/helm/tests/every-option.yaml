# Renders the branches of the templates that the other tests do not install.
replicas: 5
image: {digest: "sha256:0000000000000000000000000000000000000000000000000000000000000000"}
imagePullSecrets: [{name: registry}]
config: {quota-backend-bytes: 8589934592, log-level: warn, enable-log-rotation: false}
tls:
  enabled: true
  client:
    issuerRef: {name: company, kind: ClusterIssuer}
    extraDnsNames: [store.example.com]
    requireCertificate: true
auth: {enabled: true, existingSecret: root, passwordKey: other}
archive:
  url: s3://backups/production
  env: {AWS_REGION: eu-west-1, AWS_ALLOW_HTTP: true}
  credentialsSecret: s3
  keySecret: archive
audit: {enabled: true, output: file, readPrefixes: [secrets/, keys/]}
serviceAccount: {annotations: {note: text}}
persistence: {size: 100Gi, storageClass: fast}
probes: {readiness: {periodSeconds: 2}}
antiAffinity: {mode: preferred, topologyKey: topology.kubernetes.io/zone}
nodeAffinity:
  requiredDuringSchedulingIgnoredDuringExecution:
    nodeSelectorTerms: [{matchExpressions: [{key: disk, operator: Exists}]}]
nodeSelector: {pool: storage}
tolerations: [{key: storage, operator: Exists}]
topologySpreadConstraints:
  - maxSkew: 1
    topologyKey: topology.kubernetes.io/zone
    whenUnsatisfiable: DoNotSchedule
    labelSelector: {matchLabels: {team: platform}}
priorityClassName: high
podAnnotations: {note: text}
podLabels: {team: platform}
podSecurityContext: {runAsUser: null, runAsGroup: null, fsGroup: null}
service: {type: LoadBalancer, annotations: {note: text}}
networkPolicy:
  clientsFrom: [{podSelector: {matchLabels: {role: application}}}]
  metricsFrom: [{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}}]
serviceMonitor: {enabled: true, labels: {release: prometheus}}
prometheusRule: {enabled: true, labels: {release: prometheus}}
extraEnv:
  - {name: SSL_CERT_FILE, value: /etc/company-ca/ca.crt}
  - {name: HTTPS_PROXY, valueFrom: {secretKeyRef: {name: proxy, key: url}}}
extraVolumes: [{name: company-ca, configMap: {name: company-ca}}]
extraVolumeMounts: [{name: company-ca, mountPath: /etc/company-ca, readOnly: true}]
tmpVolume: {enabled: false}
