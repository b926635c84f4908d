{{- if .Values.networkPolicy.enabled }}
{{- $members := dict "podSelector" (dict "matchLabels" (include "kontiki.selector" . | fromYaml)) }}
{{- $status := ternary "" ", {port: status}" (not (.Values.witness).enabled) }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "kontiki.metadata" (list . "") | nindent 2 }}
spec:
  podSelector: {{ toJson $members.podSelector }}
  policyTypes: [Ingress]
  ingress:
    # Without TLS, anyone who can reach the peer port can impersonate a member.
    - ports: [{port: peer}, {port: client}{{ $status }}]
      from: [{{ toJson $members }}]
    - ports: [{port: client}{{ $status }}]
      {{- with .Values.networkPolicy.clientsFrom }}
      from: {{ toJson . }}
      {{- end }}
    - ports: [{port: metrics}]
      {{- with .Values.networkPolicy.metricsFrom }}
      from: {{ toJson . }}
      {{- end }}
{{- end }}
