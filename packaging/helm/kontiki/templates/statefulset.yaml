{{- with .Values.tls }}
{{- if and (not .enabled) (or .client.existingSecret .client.issuerRef .client.requireCertificate .peer.existingSecret) }}
{{- fail "the settings in tls.client and tls.peer have no effect; set tls.enabled=true" }}
{{- end }}
{{- end }}
{{- with .Values.archive }}
{{- if and .url .existingClaim }}
{{- fail "set only one of archive.url and archive.existingClaim" }}
{{- else if and (not .url) (not .existingClaim) (or .env .credentialsSecret .keySecret) }}
{{- fail "the settings in archive have no effect; set archive.url or archive.existingClaim" }}
{{- end }}
{{- end }}
{{- /* `--reuse-values` from an earlier chart has no `witness`, hence the parentheses. */}}
{{- if (.Values.witness).enabled }}
{{- if lt 44 (len (include "kontiki.name" .)) }}
{{- fail "the name of the witness's StatefulSet is too long; set fullnameOverride to at most 44 characters" }}
{{- end }}
{{- include "kontiki.statefulSet" (list . "data") }}
{{- include "kontiki.statefulSet" (list . "witness") }}
{{- else if (.Values.witness).requireTwoCopies }}
{{- fail "witness.requireTwoCopies has no effect; set witness.enabled=true" }}
{{- else }}
{{- include "kontiki.statefulSet" (list . "") }}
{{- end }}

{{- /* Takes the root context and the component, which is empty in a release without a witness. */}}
{{- define "kontiki.statefulSet" }}
{{- $root := index . 0 }}
{{- $component := index . 1 }}
{{- with $root }}
{{- $name := include "kontiki.name" . }}
{{- $scheme := include "kontiki.scheme" . }}
{{- $isWitness := eq $component "witness" }}
{{- $own := ternary .Values.witness .Values $isWitness }}
{{- /* A witness must not be able to read the archive. */}}
{{- $archive := ternary dict (.Values.archive | default dict) $isWitness }}
{{- $isSingle := eq (int .Values.replicas) 1 }}
{{- $hasTmp := dig "enabled" true (.Values.tmpVolume | default dict) }}
{{- $labels := include "kontiki.selector" . | fromYaml }}
{{- $selector := include "kontiki.releaseSelector" . | fromYaml }}
{{- /* The selector is immutable, so the API server rejects a change of witness.enabled. */}}
{{- if $component }}
{{- $_ := set $selector "app.kubernetes.io/component" $component }}
{{- end }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "kontiki.metadata" (list . (ternary "-witness" "" $isWitness)) | nindent 2 }}
  {{- if $isSingle }}
  annotations:
    # Without it, the pods take one replica for a partial shutdown, and keep the membership.
    kontiki/single-member: "true"
  {{- end }}
spec:
  serviceName: {{ $name }}-peers
  # The pods read this field from the API server, so scaling between 3 and 5 restarts no pod.
  replicas: {{ ternary 1 .Values.replicas $isWitness }}
  # The first pod cannot become ready without a quorum.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      {{- toYaml $selector | nindent 6 }}
  template:
    metadata:
      labels:
        {{- merge (dict) $selector $labels .Values.podLabels | toYaml | nindent 8 }}
      annotations:
        {{- $annotations := merge (dict "kubectl.kubernetes.io/default-container" "kontiki") .Values.podAnnotations }}
        {{- if $hasTmp }}
        {{- $_ := merge $annotations (dict "cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes" "tmp") }}
        {{- end }}
        {{- toYaml $annotations | nindent 8 }}
    spec:
      serviceAccountName: {{ $name }}
      terminationGracePeriodSeconds: {{ .Values.terminationGracePeriodSeconds | int }}
      # Service links would inject variables such as KONTIKI_PORT, which look like configuration.
      enableServiceLinks: false
      securityContext:
        {{- toYaml .Values.podSecurityContext | nindent 8 }}
      {{- $placement := pick $own "nodeSelector" "tolerations" "topologySpreadConstraints" }}
      {{- range $key, $value := merge $placement (pick .Values "imagePullSecrets" "priorityClassName") }}
      {{- with $value }}
      {{ $key }}: {{ toJson . }}
      {{- end }}
      {{- end }}
      affinity:
        {{- with $own.nodeAffinity }}
        nodeAffinity: {{ toJson . }}
        {{- end }}
        {{- $term := dict "topologyKey" .Values.antiAffinity.topologyKey "labelSelector" (dict "matchLabels" $labels) }}
        podAntiAffinity:
          {{- /* A required term of the only pod would keep the others off its node, even if the
          upgrade that adds them changes the mode. */}}
          {{- if and (eq .Values.antiAffinity.mode "required") (not $isSingle) }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - {{ toJson $term }}
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - {weight: 100, podAffinityTerm: {{ toJson $term }}}
          {{- end }}
      containers:
        - name: kontiki
          {{- include "kontiki.container" . | nindent 10 }}
          command: [kontiki, pod, start]
          {{- if $hasTmp }}
          workingDir: /tmp
          {{- end }}
          {{- with $archive.credentialsSecret }}
          envFrom:
            - secretRef: {name: {{ quote . }}}
          {{- end }}
          env:
            {{- $env := include "kontiki.serverEnv" (list . $isWitness) }}
            {{- $env | nindent 12 }}
            {{- range $extra := $own.extraEnv }}
            {{- range fromYamlArray $env }}
            {{- if eq .name $extra.name }}
            {{- fail (printf "the chart already sets %s; remove it from extraEnv" .name) }}
            {{- end }}
            {{- end }}
            - {{ toJson . }}
            {{- end }}
          ports:
            {{- /* The client Service routes only to ports named `client`. A selector would do the
            same, but a rejected change of witness.enabled would leave it without endpoints. */}}
            - {name: {{ ternary "status" "client" $isWitness }}, containerPort: 2379}
            - {name: peer, containerPort: 2380}
            - {name: metrics, containerPort: 2381}
          lifecycle:
            preStop:
              exec:
                # The rest of the grace period is for the leadership transfer and the final flush.
                command: [kontiki, pod, pre-stop, --timeout={{ sub .Values.terminationGracePeriodSeconds 30 }}s]
          # /livez checks only the local member, so a loss of quorum restarts no pod.
          {{- range $probe, $path := dict "startup" "/livez" "liveness" "/livez" "readiness" "/readyz" }}
          {{ $probe }}Probe:
            {{- merge (dict "httpGet" (dict "path" $path "port" "metrics")) (get $root.Values.probes $probe) | toYaml | nindent 12 }}
          {{- end }}
          resources:
            {{- toYaml $own.resources | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/kontiki}
            {{- if $archive.existingClaim }}
            - {name: archive, mountPath: /mnt/kontiki-archive}
            {{- end }}
            {{- if $archive.keySecret }}
            - {name: archive-key, mountPath: /etc/kontiki/archive, readOnly: true}
            {{- end }}
            {{- include "kontiki.credentialMounts" . | indent 12 }}
            {{- if .Values.tls.enabled }}
            - {name: peer-tls, mountPath: /etc/kontiki/peer, readOnly: true}
            {{- end }}
            {{- if $hasTmp }}
            - {name: tmp, mountPath: /tmp}
            {{- end }}
            {{- range $own.extraVolumeMounts }}
            - {{ toJson . }}
            {{- end }}
        {{- if not $isWitness }}
        - name: reconciler
          {{- include "kontiki.container" . | nindent 10 }}
          command: [kontiki, pod, reconcile, --ready-port=2382]
          env:
            {{- include "kontiki.env" . | nindent 12 }}
            - {name: SERVER_PORT, value: "2381"}
          ports:
            - {name: ready, containerPort: 2382}
          # Keeps the pod out of the client Service until authentication is enabled.
          readinessProbe:
            tcpSocket: {port: ready}
            periodSeconds: 2
          resources:
            {{- toYaml .Values.reconcilerResources | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/kontiki, readOnly: true}
            {{- include "kontiki.credentialMounts" . | indent 12 }}
        {{- end }}
      {{- if or .Values.tls.enabled .Values.auth.enabled $archive.existingClaim $archive.keySecret $hasTmp $own.extraVolumes }}
      volumes:
        {{- if $hasTmp }}
        - {name: tmp, emptyDir: {}}
        {{- end }}
        {{- range $own.extraVolumes }}
        - {{ toJson . }}
        {{- end }}
        {{- with $archive.existingClaim }}
        - name: archive
          persistentVolumeClaim: {claimName: {{ quote . }}}
        {{- end }}
        {{- with $archive.keySecret }}
        - name: archive-key
          secret: {secretName: {{ quote . }}}
        {{- end }}
        {{- if .Values.tls.enabled }}
        {{- range $side := list "client" "peer" }}
        - name: {{ $side }}-tls
          secret:
            secretName: {{ (get $root.Values.tls $side).existingSecret | default (printf "%s-%s-tls" $name $side) | quote }}
        {{- end }}
        {{- end }}
        {{- if .Values.auth.enabled }}
        - name: auth
          secret:
            secretName: {{ .Values.auth.existingSecret | quote }}
            items:
              - {key: {{ .Values.auth.passwordKey | quote }}, path: password}
        {{- end }}
      {{- end }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
        annotations:
          # The claim template is immutable, so the API server rejects a change of tls.enabled.
          # Members with different settings cannot connect to each other.
          kontiki/scheme: {{ $scheme }}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with $own.persistence.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ $own.persistence.size }}}
{{- end }}
{{- end }}
