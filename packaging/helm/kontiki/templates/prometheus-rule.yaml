{{- if .Values.prometheusRule.enabled }}
{{- if not .Values.serviceMonitor.enabled }}
{{- fail "the alert rules select the job of the ServiceMonitor; set serviceMonitor.enabled=true" }}
{{- end }}
{{- /* The file is a symbolic link to packaging/prometheus/alerts.yml. */}}
{{- $rules := .Files.Get "files/alerts.yml" | fromYaml }}
{{- $groups := required "cannot read files/alerts.yml; check out the chart with symbolic links" $rules.groups }}
{{- /* Restrict every selector to this release's job. */}}
{{- $job := printf "job=%q" (include "kontiki.job" .) }}
{{- range $groups }}
{{- range .rules }}
{{- $expr := regexReplaceAll `\b(kontiki_\w+)\{` .expr `${1}{job="kontiki",` }}
{{- $expr = regexReplaceAll `\b(kontiki_\w+)([^\w{]|$)` $expr `${1}{job="kontiki"}${2}` }}
{{- $_ := set . "expr" (replace `job="kontiki"` $job $expr) }}
{{- end }}
{{- end }}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ include "kontiki.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- merge (dict) .Values.prometheusRule.labels (include "kontiki.labels" . | fromYaml) | toYaml | nindent 4 }}
spec:
  groups:
    {{- toYaml $groups | nindent 4 }}
{{- end }}
