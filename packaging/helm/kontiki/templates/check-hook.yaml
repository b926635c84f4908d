{{- /* `--reuse-values` from an earlier chart has no `checkHook`, which then counts as enabled. */}}
{{- if dig "enabled" true (.Values.checkHook | default dict) }}
{{- $name := include "kontiki.name" . }}
{{- $spec := include "kontiki.checkJob" . }}
# Runs the image with the server's settings, so that Helm applies nothing if the server would reject them.
apiVersion: batch/v1
kind: Job
metadata:
  {{- /* A Job is immutable, and `helm template | kubectl apply` does not delete the previous one. */}}
  name: {{ trunc 48 $name | trimSuffix "-" }}-check-{{ sha256sum $spec | trunc 8 }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "kontiki.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-weight: "-1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  {{- $spec | nindent 2 }}
{{- end }}

{{- define "kontiki.checkJob" -}}
backoffLimit: 0
activeDeadlineSeconds: 900
ttlSecondsAfterFinished: 3600
template:
  metadata:
    {{- $labels := merge (dict "kontiki/check" (include "kontiki.name" .)) (.Values.podLabels | default dict) }}
    {{- /* The chart's Services, budget and anti-affinity must not select the pod. */}}
    {{- range include "kontiki.selector" . | fromYaml | keys }}
    {{- $_ := unset $labels . }}
    {{- end }}
    {{- /* The sidecar of a service mesh would keep the Job from finishing. */}}
    labels:
      {{- set $labels "sidecar.istio.io/inject" "false" | toYaml | nindent 6 }}
    annotations:
      linkerd.io/inject: disabled
  spec:
    restartPolicy: Never
    enableServiceLinks: false
    securityContext:
      {{- toYaml .Values.podSecurityContext | nindent 6 }}
    {{- with .Values.nodeAffinity }}
    affinity:
      nodeAffinity: {{ toJson . }}
    {{- end }}
    {{- range $key, $value := pick .Values "imagePullSecrets" "nodeSelector" "tolerations" }}
    {{- with $value }}
    {{ $key }}: {{ toJson . }}
    {{- end }}
    {{- end }}
    automountServiceAccountToken: false
    containers:
      - name: check
        {{- include "kontiki.container" . | nindent 8 }}
        command: [kontiki, version]
        terminationMessagePolicy: FallbackToLogsOnError
        env:
          - {name: CHECK_KONTIKI_SETTINGS, value: "true"}
          {{- include "kontiki.serverEnv" (list . false) | nindent 10 }}
          {{- /* The objects that other entries refer to may not exist before the installation. */}}
          {{- range .Values.extraEnv }}
          {{- if not .valueFrom }}
          - {{ toJson . }}
          {{- end }}
          {{- end }}
        resources:
          {{- toYaml .Values.reconcilerResources | nindent 10 }}
{{- end }}
