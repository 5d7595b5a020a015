{{/* What the pods of the nodes and of the Jobs share. */}}
{{- define "busbar.pod" -}}
# They would add variables that start with BUSBAR_.
enableServiceLinks: false
{{- with .Values.serviceAccountName }}
serviceAccountName: {{ . | quote }}
{{- end }}
securityContext: {{- include "busbar.podSecurityContext" . | nindent 2 }}
{{- with .Values.image.pullSecrets }}
imagePullSecrets: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with pick .Values "nodeSelector" "tolerations" "priorityClassName" }}{{ toYaml . | nindent 0 }}{{ end }}
{{- end }}

{{/* OpenShift assigns the ids from the namespace's range, and refuses a pod that asks for the image's. */}}
{{- define "busbar.podSecurityContext" -}}
{{- $context := .Values.podSecurityContext | default dict }}
{{- $isDetected := .Capabilities.APIVersions.Has "security.openshift.io/v1" }}
{{- if kindIs "bool" .Values.openShift | ternary .Values.openShift $isDetected }}
{{- range list "runAsUser" "runAsGroup" "fsGroup" }}
{{- if eq (get $context . | int) 65532 }}{{ $context = omit $context . }}{{ end }}
{{- end }}
{{- end }}
{{- toYaml $context }}
{{- end }}

{{- define "busbar.container" -}}
image: {{ print .Values.image.repository ":" (.Values.image.tag | default .Chart.AppVersion) | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
terminationMessagePolicy: FallbackToLogsOnError
{{- end }}

{{/* The flags of `serve` and `check-config`. */}}
{{- define "busbar.flags" -}}
{{- $host := print "$(POD_NAME)." (include "busbar.domain" .) }}
{{- $bound := include "busbar.listenHost" . -}}
- --config=/etc/busbar/config/node.toml
- --listen.address={{ $bound }}:7400
- --listen.advertise={{ $host }}:7400
- --listen.peer_address={{ $bound }}:7500
- --listen.advertise_peer={{ $host }}:7500
- --listen.http_address={{ $bound }}:7600
{{- if .Values.kafka.enabled }}
- --listen.kafka_address={{ $bound }}:9092
- --listen.advertise_kafka={{ $host }}:9092
{{- end }}
{{- if .Values.external.enabled }}
- {{ print "--listen.named=" (include "busbar.externalListener" .) | squote }}
{{- end }}
{{- end }}

{{/* node.toml is part of its pod. A ConfigMap would also change under older pods, which read it when they restart. */}}
{{- define "busbar.configVolume" -}}
- name: config
  downwardAPI:
    items:
      - {path: node.toml, fieldRef: {fieldPath: "metadata.annotations['busbar/node.toml']"}}
{{- end }}

{{- define "busbar.adminEnv" -}}
- {name: BUSBAR_TLS_CA, value: /etc/busbar/server/ca.crt}
- {name: BUSBAR_TLS_CERT, value: /etc/busbar/admin/tls.crt}
- {name: BUSBAR_TLS_KEY, value: /etc/busbar/admin/tls.key}
{{- end }}

{{/* Takes the root, labels and annotations. The Services and the disruption budget must not select a Job's pod. */}}
{{- define "busbar.jobMetadata" -}}
{{- $root := first . }}
{{- $jobs := $root.Values.jobs }}
{{- $own := include "busbar.jobSelector" $root | fromYaml }}
{{- $labels := merge $own (index . 1) ($jobs.podLabels | default dict) }}
{{- dict "labels" $labels "annotations" (merge (last .) ($jobs.podAnnotations | default dict)) | toYaml }}
{{- end }}

{{/* A configuration is checked against the memory limit, so a Job has that of the nodes. */}}
{{- define "busbar.jobResources" -}}
requests: {cpu: 50m, memory: 64Mi}
limits: {{ pick (.Values.resources | default dict | dig "limits" dict | default dict) "cpu" "memory" | toJson }}
{{- end }}

{{/* What the two containers of the Job for settings share. */}}
{{- define "busbar.settingsContainer" -}}
{{- $secrets := .Values.tls.enabled | ternary (list "server" "admin") list }}
{{- include "busbar.container" . }}
env:
  # The server's certificate need not cover the Service's name.
  - {name: BUSBAR_SERVER, value: {{ include "busbar.seeds" (list . 7400) | fromJsonArray | join "," | quote }}}
  {{- if .Values.tls.enabled }}{{ include "busbar.adminEnv" . | nindent 2 }}{{ end }}
resources: {{- include "busbar.jobResources" . | nindent 2 }}
volumeMounts:
  {{- range append $secrets "settings" }}
  - {name: {{ . }}, mountPath: /etc/busbar/{{ . }}, readOnly: true}
  {{- end }}
{{- end }}
