{{- if .Values.tls.enabled }}
{{- $name := include "kontiki.name" . }}
{{- $domain := include "kontiki.domain" . }}
{{- $service := printf "%s.%s" $name .Release.Namespace }}
{{- /* The wildcards cover every ordinal, so scaling needs no new certificate. */}}
{{- $pods := list (printf "*.%s" $domain) (printf "*.%s.%s" $domain .Values.clusterDomain) }}
{{- $services := list $name $service (printf "%s.svc" $service) (printf "%s.svc.%s" $service .Values.clusterDomain) "localhost" }}
{{- $names := dict "peer" $pods "client" (concat $pods $services .Values.tls.client.extraDnsNames) }}
{{- /* Each side has its own CA, because a certificate from the peer CA can act as a member. */}}
{{- range $side := list "client" "peer" }}
{{- $settings := get $.Values.tls $side }}
{{- if not $settings.existingSecret }}
{{- if not $settings.issuerRef }}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  {{- include "kontiki.metadata" (list $ (printf "-%s-self-signed" $side)) | nindent 2 }}
spec:
  selfSigned: {}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  {{- include "kontiki.metadata" (list $ (printf "-%s-ca" $side)) | nindent 2 }}
spec:
  isCA: true
  commonName: {{ $name }}-{{ $side }}-ca
  secretName: {{ $name }}-{{ $side }}-ca
  duration: 87600h0m0s
  # A renewed CA keeps its key, so the certificates that it has signed stay valid.
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Never}
  issuerRef: {name: {{ $name }}-{{ $side }}-self-signed, kind: Issuer}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  {{- include "kontiki.metadata" (list $ (printf "-%s-ca" $side)) | nindent 2 }}
spec:
  ca: {secretName: {{ $name }}-{{ $side }}-ca}
{{- end }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  {{- include "kontiki.metadata" (list $ (printf "-%s" $side)) | nindent 2 }}
spec:
  commonName: {{ $name }}-{{ $side }}
  secretName: {{ $name }}-{{ $side }}-tls
  dnsNames: {{ get $names $side | toJson }}
  usages: [digital signature, server auth, client auth]
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
  issuerRef: {{ $settings.issuerRef | default (dict "name" (printf "%s-%s-ca" $name $side) "kind" "Issuer") | toJson }}
{{- end }}
{{- end }}
{{- end }}
