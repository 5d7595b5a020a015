apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "busbar.name" . }}
  labels: {{- include "busbar.labels" . | nindent 4 }}
data:
  node.toml: | {{- include "busbar.config" . | trim | nindent 4 }}
