# Outlives the StatefulSet and the release, as the claims do, so that `featureLevel: keep` finds the level of their data.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "busbar.name" . }}-feature-level
  namespace: {{ $.Release.Namespace | quote }}
  labels: {{- include "busbar.labels" . | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
data:
  level: {{ include "busbar.featureLevel" . | quote }}
