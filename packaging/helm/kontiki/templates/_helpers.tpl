{{/* A StatefulSet's name has at most 52 characters, because a label appends a hash to it. */}}
{{- define "kontiki.name" -}}
{{- $default := ternary .Release.Name (printf "%s-kontiki" .Release.Name) (contains "kontiki" .Release.Name) -}}
{{- .Values.fullnameOverride | default $default | replace "." "-" | trunc 52 | trimSuffix "-" -}}
{{- end -}}

{{/* The domain of the pods' DNS names. */}}
{{- define "kontiki.domain" -}}
{{ include "kontiki.name" . }}-peers.{{ .Release.Namespace }}.svc
{{- end -}}

{{- define "kontiki.scheme" -}}
{{ ternary "https" "http" .Values.tls.enabled }}
{{- end -}}

{{/* The Prometheus job, which is unique to the release. */}}
{{- define "kontiki.job" -}}
{{ .Release.Namespace }}/{{ include "kontiki.name" . }}
{{- end -}}

{{/* The selector of the StatefulSets, which is immutable. */}}
{{- define "kontiki.releaseSelector" -}}
app.kubernetes.io/name: kontiki
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end -}}

{{/* Not empty in a subchart, whose release may include this chart several times. */}}
{{- define "kontiki.isSubchart" -}}
{{ if contains "/charts/" .Template.BasePath }}true{{ end }}
{{- end -}}

{{/* Selects the pods of one cluster. */}}
{{- define "kontiki.selector" -}}
{{ include "kontiki.releaseSelector" . }}
{{- if include "kontiki.isSubchart" . }}
kontiki/cluster: {{ include "kontiki.name" . | quote }}
{{- end }}
{{- end -}}

{{- define "kontiki.labels" -}}
{{ include "kontiki.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" }}
{{- end -}}

{{/* Takes the root context and the suffix of the object's name. */}}
{{- define "kontiki.metadata" -}}
{{- $root := index . 0 -}}
name: {{ include "kontiki.name" $root }}{{ index . 1 }}
namespace: {{ $root.Release.Namespace | quote }}
labels:
  {{- include "kontiki.labels" $root | nindent 2 }}
{{- end -}}

{{/* The settings that all containers share. */}}
{{- define "kontiki.container" -}}
{{- with .Values.image -}}
image: "{{ .repository }}{{ if .digest }}@{{ .digest }}{{ else }}:{{ .tag | default $.Chart.AppVersion }}{{ end }}"
imagePullPolicy: {{ .pullPolicy }}
{{- end }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end -}}

{{/* The variables of `kontiki pod`. They also serve commands that are run with `kubectl exec`. */}}
{{- define "kontiki.env" -}}
{{- $url := printf "%s://$(KONTIKI_NAME).%s" (include "kontiki.scheme" .) (include "kontiki.domain" .) -}}
- name: KONTIKI_NAME
  valueFrom: {fieldRef: {fieldPath: metadata.name}}
- name: POD_NAMESPACE
  valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
- {name: KONTIKI_DATA_DIR, value: /var/lib/kontiki/data}
- {name: KONTIKI_INITIAL_ADVERTISE_PEER_URLS, value: "{{ $url }}:2380"}
- {name: KONTIKI_ADVERTISE_CLIENT_URLS, value: "{{ $url }}:2379"}
- {name: KONTIKI_ENDPOINTS, value: "{{ $url }}:2379"}
{{- if .Values.tls.enabled }}
- {name: KONTIKI_CACERT, value: /etc/kontiki/client/ca.crt}
{{- if .Values.tls.client.requireCertificate }}
- {name: KONTIKI_CERT, value: /etc/kontiki/client/tls.crt}
- {name: KONTIKI_KEY, value: /etc/kontiki/client/tls.key}
{{- end }}
{{- end }}
{{- if (.Values.witness).enabled }}
- {name: HAS_WITNESS, value: "true"}
{{- end }}
{{- if .Values.auth.enabled }}
- {name: ROOT_PASSWORD_FILE, value: /etc/kontiki/auth/password}
{{- end }}
{{- end -}}

{{- define "kontiki.credentialMounts" -}}
{{- if .Values.tls.enabled }}
- {name: client-tls, mountPath: /etc/kontiki/client, readOnly: true}
{{- end }}
{{- if .Values.auth.enabled }}
- {name: auth, mountPath: /etc/kontiki/auth, readOnly: true}
{{- end }}
{{- end -}}
