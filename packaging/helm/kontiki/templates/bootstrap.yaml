# The pods record here that the cluster has been bootstrapped, so that empty volumes never start a
# second one. The chart renders no data, so upgrades and rollbacks leave the record unchanged.
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "kontiki.metadata" (list . "-bootstrap") | nindent 2 }}
