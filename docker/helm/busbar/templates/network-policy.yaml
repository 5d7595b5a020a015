{{- if include "busbar.hasNetworkPolicy" . }}
# Policies add up, so every source here is one that the user has stated, or a pod of this release.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "busbar.name" . }}
  namespace: {{ $.Release.Namespace | quote }}
  labels: {{- include "busbar.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "busbar.selector" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    # Only the nodes reach every port. Without TLS, anyone who reaches the peer port is a node.
    - from:
        - podSelector:
            matchLabels: {{- include "busbar.selector" . | nindent 14 }}
    # A policy denies what it does not list, so this lists all other ports, also those of a mesh's sidecar.
    - ports:
        - {protocol: TCP, port: 1, endPort: 7499}
        - {protocol: TCP, port: 7501, endPort: 65535}
        - {protocol: UDP}
        # For network plugins that ignore endPort.
        {{- range list 7400 7401 7600 9092 9094 }}
        - {protocol: TCP, port: {{ . }}}
        {{- end }}
      {{- if ne (toString .Values.allowedClients) "anyone" }}
      # The Jobs are always listed, also because Kubernetes takes an empty list for every source.
      from:
        - podSelector:
            matchLabels: {{- include "busbar.jobSelector" . | nindent 14 }}
        {{- with .Values.allowedClients }}{{ toYaml . | nindent 8 }}{{ end }}
      {{- end }}
{{- end }}
