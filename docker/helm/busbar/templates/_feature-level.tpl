{{- define "busbar.latestLevel" }}15{{ end }}

{{/* Below this level a node serves no clients. */}}
{{- define "busbar.lowestLevel" }}14{{ end }}

{{/* The value of `cluster.feature_level_max`, or empty for no limit. Templates use this, not .Values.featureLevel. */}}
{{- define "busbar.featureLevel" -}}
{{- if eq (toString .Values.featureLevel) "keep" }}
{{- /* Where the cluster's level is unknown, the latest one is safe: `cluster.keep_feature_level` holds a lower one. */}}
{{- include "busbar.installedLevel" . | default (include "busbar.latestLevel" .) }}
{{- else if .Values.featureLevel }}
{{- int .Values.featureLevel }}
{{- end }}
{{- end }}

{{/* The limit of the last installation or upgrade. Empty if it set none, or if Helm renders without an API server. */}}
{{- define "busbar.recordedLevel" -}}
{{ lookup "v1" "ConfigMap" .Release.Namespace (print (include "busbar.name" .) "-feature-level") | dig "data" "level" "" }}
{{- end }}

{{/* The recorded level, unless its cluster was erased. */}}
{{- define "busbar.installedLevel" -}}
{{- if or (lookup "apps/v1" "StatefulSet" .Release.Namespace (include "busbar.name" .)) (include "busbar.hasClaims" .) }}
{{- include "busbar.recordedLevel" . }}
{{- end }}
{{- end }}

{{/* Not empty if a pod would start on an existing volume. */}}
{{- define "busbar.hasClaims" -}}
{{- range until (int .Values.replicas) }}
{{- if lookup "v1" "PersistentVolumeClaim" $.Release.Namespace (printf "data-%s-%d" (include "busbar.name" $) .) }}true{{ end }}
{{- end }}
{{- end }}

{{/* Not empty if a node may run. Pods outlast their StatefulSet while a quorum needs them. */}}
{{- define "busbar.hasPods" -}}
{{- range until (int .Values.replicas) }}
{{- if lookup "v1" "Pod" $.Release.Namespace (printf "%s-%d" (include "busbar.name" $) .) }}true{{ end }}
{{- end }}
{{- end }}
