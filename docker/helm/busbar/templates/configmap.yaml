{{- /* The pods of chart 0.3.0 mount a ConfigMap. It stays as it is until an upgrade finds them all replaced. */}}
{{- $name := include "busbar.name" . }}
{{- $old := lookup "v1" "ConfigMap" .Release.Namespace $name }}
{{- $set := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- $isRolling := ne (dig "status" "currentRevision" "" $set) (dig "status" "updateRevision" "" $set) }}
{{- $hasOwnConfig := dig "spec" "template" "metadata" "annotations" "busbar/node.toml" "" $set }}
{{- if and .Release.IsUpgrade (dig "data" "node.toml" "" $old) (or $isRolling (not $hasOwnConfig)) -}}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  namespace: {{ $.Release.Namespace | quote }}
  labels: {{- include "busbar.labels" . | nindent 4 }}
data: {{- toYaml $old.data | nindent 2 }}
{{- end }}
