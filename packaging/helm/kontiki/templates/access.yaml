{{- /* Renders no object. It rejects values that leave the cluster open without allowOpenAccess.
Closing it by default would lock out the clients of an existing release, so the operator must
choose. The check reads only values, so that it also holds for `helm template`. */}}
{{- /* In a subchart, the values are below its name, such as `events.` for app/charts/events/templates. */}}
{{- $prefix := "" }}
{{- range splitList "/charts/" .Template.BasePath | rest }}
{{- $prefix = printf "%s%s." $prefix (trimSuffix "/templates" .) }}
{{- end }}
{{- $missing := list }}
{{- if not (or .Values.auth.enabled .Values.tls.client.requireCertificate) }}
{{- $missing = append $missing (printf "%sauth.enabled" $prefix) }}
{{- end }}
{{- range $key := list "enabled" "clientsFrom" }}
{{- if not (get ($.Values.networkPolicy | default dict) $key) }}
{{- $missing = append $missing (printf "%snetworkPolicy.%s" $prefix $key) }}
{{- end }}
{{- end }}
{{- if and $missing (not .Values.allowOpenAccess) }}
{{- fail (printf "cannot render the chart: access must be restricted by authentication and a NetworkPolicy; set %s, or accept open access with %sallowOpenAccess=true, which keeps an existing release's access unchanged (see \"Restrict access\" in docs/operations/helm.md)" (join " and " $missing) $prefix) }}
{{- end }}
