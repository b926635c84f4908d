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

{{/* The pod template of the running StatefulSet as JSON. It is empty in `helm template`. */}}
{{- define "kontiki.runningTemplate" -}}
{{ lookup "apps/v1" "StatefulSet" .Release.Namespace (include "kontiki.name" .) | dig "spec" "template" dict | toJson }}
{{- end -}}

{{/* The chart has no default, because anyone could publish an image under a name that we do not own. */}}
{{- define "kontiki.repository" -}}
{{- $repository := .Values.image.repository -}}
{{- if regexMatch "(:[^/]*|@.*)$" $repository -}}
{{- fail "image.repository has a tag or a digest; move it to image.tag or image.digest" -}}
{{- end -}}
{{- if not $repository -}}
{{- range include "kontiki.runningTemplate" . | fromJson | dig "spec" "containers" list -}}
{{- if eq .name "kontiki" -}}
{{- $repository = regexReplaceAll "(:[^:/@]+)?(@.*)?$" .image "" -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{ required "cannot choose an image: image.repository is empty and no running release was found; push the image to your registry, and set image.repository (see docs/operations/helm.md)" $repository }}
{{- end -}}

{{/* The settings that all containers share. */}}
{{- define "kontiki.container" -}}
{{- with .Values.image -}}
image: "{{ include "kontiki.repository" $ }}{{ if .digest }}@{{ .digest }}{{ else }}:{{ .tag | default $.Chart.AppVersion }}{{ end }}"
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
{{- /* Also if none is required: during an upgrade, the new pods may already require one. */}}
- {name: KONTIKI_CERT, value: /etc/kontiki/client/tls.crt}
- {name: KONTIKI_KEY, value: /etc/kontiki/client/tls.key}
{{- end }}
{{- if (.Values.witness).enabled }}
- {name: HAS_WITNESS, value: "true"}
{{- end }}
{{- if .Values.auth.enabled }}
- {name: ROOT_PASSWORD_FILE, value: /etc/kontiki/auth/password}
{{- end }}
{{- end -}}

{{/* The server's settings. Takes the root context, and whether the server is the witness. */}}
{{- define "kontiki.serverEnv" -}}
{{- $isWitness := index . 1 -}}
{{- with index . 0 -}}
{{- $scheme := include "kontiki.scheme" . -}}
{{- $archive := ternary dict (.Values.archive | default dict) $isWitness -}}
{{- include "kontiki.env" . }}
- {name: KONTIKI_LISTEN_CLIENT_URLS, value: "{{ $scheme }}://0.0.0.0:2379"}
- {name: KONTIKI_LISTEN_PEER_URLS, value: "{{ $scheme }}://0.0.0.0:2380"}
- {name: KONTIKI_LISTEN_METRICS_URLS, value: "http://0.0.0.0:2381"}
{{- if $isWitness }}
- {name: KONTIKI_WITNESS, value: "true"}
{{- else if (.Values.witness).requireTwoCopies }}
- {name: KONTIKI_REQUIRE_TWO_COPIES, value: "true"}
{{- end }}
{{- if .Values.tls.enabled }}
- {name: KONTIKI_CERT_FILE, value: /etc/kontiki/client/tls.crt}
- {name: KONTIKI_KEY_FILE, value: /etc/kontiki/client/tls.key}
{{- if .Values.tls.client.requireCertificate }}
- {name: KONTIKI_TRUSTED_CA_FILE, value: /etc/kontiki/client/ca.crt}
{{- end }}
- {name: KONTIKI_PEER_CERT_FILE, value: /etc/kontiki/peer/tls.crt}
- {name: KONTIKI_PEER_KEY_FILE, value: /etc/kontiki/peer/tls.key}
- {name: KONTIKI_PEER_TRUSTED_CA_FILE, value: /etc/kontiki/peer/ca.crt}
{{- /* All members share one certificate, which cannot list the pods' changing addresses. The
operator's own setting wins, under any of its names. */}}
{{- $ownSettings := list .Values.config (ternary .Values.witness .Values $isWitness).extraEnv | toJson | upper | replace "-" "_" }}
{{- if not (contains "PEER_SKIP_CLIENT_SAN_VERIFICATION" $ownSettings) }}
- {name: KONTIKI_PEER_SKIP_CLIENT_SAN_VERIFICATION, value: "true"}
{{- end }}
{{- end }}
{{- if or $archive.url $archive.existingClaim }}
- {name: KONTIKI_ARCHIVE_URL, value: {{ $archive.url | default "/mnt/kontiki-archive" | quote }}}
{{- range $key, $value := pick $archive "interval" "snapshotInterval" "retention" }}
- {name: KONTIKI_ARCHIVE_{{ snakecase $key | upper }}, value: {{ quote $value }}}
{{- end }}
{{- end }}
{{- if $archive.keySecret }}
- {name: KONTIKI_ARCHIVE_KEY_FILE, value: /etc/kontiki/archive/key}
{{- end }}
{{- range $variable, $value := $archive.env }}
- {name: {{ $variable }}, value: {{ quote $value }}}
{{- end }}
{{- if (.Values.audit).enabled }}
- {name: KONTIKI_AUDIT_LOG, value: {{ eq (toString .Values.audit.output) "file" | ternary "/var/lib/kontiki/audit.jsonl" "stdout" }}}
{{- with .Values.audit.readPrefixes }}
- {name: KONTIKI_AUDIT_READ_PREFIXES, value: {{ join "," . | quote }}}
{{- end }}
{{- end }}
{{- range $flag, $value := .Values.config }}
{{- /* Helm reads numbers as floats, and would print large ones with an exponent. */}}
- name: KONTIKI_{{ $flag | upper | replace "-" "_" }}
  value: {{ if kindIs "float64" $value }}{{ int64 $value | quote }}{{ else }}{{ quote $value }}{{ end }}
{{- end }}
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
