{{- define "busbar.latestLevel" }}14{{ end }}

{{/* The highest level that the image supports. A tag that names no earlier release counts as the latest. */}}
{{- define "busbar.imageLevel" -}}
{{ get (dict "3" "8" "4" "11" "5" "12") (include "busbar.minorVersion" .) | default (include "busbar.latestLevel" .) }}
{{- end }}

{{/* The value of `cluster.feature_level_max`, or empty for no limit. Templates use this, not .Values.featureLevel. */}}
{{- define "busbar.featureLevel" -}}
{{- if eq (toString .Values.featureLevel) "keep" }}
{{- /* A limit above the image's own level would let the next image raise it. */}}
{{- include "busbar.installedLevel" . | default (include "busbar.imageLevel" .) }}
{{- else if .Values.featureLevel }}
{{- int .Values.featureLevel }}
{{- end }}
{{- end }}

{{/* The limit of the existing cluster. Empty if there is none yet, or if Helm renders without an API server. */}}
{{- define "busbar.installedLevel" -}}
{{- $name := include "busbar.name" . }}
{{- $set := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- if or $set (include "busbar.hasClaims" .) }}
{{- /* Chart 0.3.0 has node.toml in a ConfigMap. */}}
{{- $old := lookup "v1" "ConfigMap" .Release.Namespace $name }}
{{- $config := dig "spec" "template" "metadata" "annotations" "busbar/node.toml" (dig "data" "node.toml" "" $old) $set }}
{{- $level := regexFind "(?m)^feature_level_max = [0-9]+" $config | regexFind "[0-9]+" }}
{{- /* The saved level comes last, because a rollback to chart 0.3.0 does not reset it. */}}
{{- $isOldChart := dig "metadata" "labels" "helm.sh/chart" "" $old | hasSuffix "-0.3.0" }}
{{- if not (or $set $isOldChart) }}
{{- $level = lookup "v1" "ConfigMap" .Release.Namespace (print $name "-feature-level") | dig "data" "level" $level }}
{{- end }}
{{- /* Chart 0.3.0 saved no level, and its default was 8. A limit that is too low can be raised; a raise is final. */}}
{{- $level | default "8" }}
{{- end }}
{{- end }}

{{/* Not empty if a pod would start on an existing volume. */}}
{{- define "busbar.hasClaims" -}}
{{- range until (int .Values.replicas) }}
{{- if lookup "v1" "PersistentVolumeClaim" $.Release.Namespace (printf "data-%s-%d" (include "busbar.name" $) .) }}true{{ end }}
{{- end }}
{{- end }}
