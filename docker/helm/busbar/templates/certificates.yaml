{{- if .Values.tls.certManager }}
{{- $name := include "busbar.name" . }}
{{- $hosts := append (include "busbar.serviceHosts" . | fromJsonArray) (print "*." (include "busbar.domain" .)) }}
{{- $hosts = append $hosts "localhost" }}
{{- if and .Values.external.enabled (not .Values.external.tlsSecret) }}
{{- $hosts = append $hosts (print "*." .Values.external.domain) }}
{{- end }}
{{- $certificates := dict
  "server" (dict "ca" "ca" "spec" (dict "dnsNames" $hosts "usages" (list "digital signature" "server auth")))
  "peer" (dict "ca" "peer-ca" "spec" (dict "commonName" $name "usages" (list "digital signature" "server auth" "client auth")))
  "admin" (dict "ca" "ca" "spec" (dict "commonName" (first .Values.security.admins) "usages" (list "digital signature" "client auth"))) -}}
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $name }}-self-signed
  namespace: {{ $.Release.Namespace | quote }}
  labels: {{- include "busbar.labels" . | nindent 4 }}
spec:
  selfSigned: {}
{{- /* Any certificate from the peers' CA is a node, so clients get theirs from another. */}}
{{- range list "ca" "peer-ca" }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-{{ . }}
  namespace: {{ $.Release.Namespace | quote }}
  labels: {{- include "busbar.labels" $ | nindent 4 }}
spec:
  isCA: true
  commonName: {{ $name }}-{{ . }}
  secretName: {{ $name }}-{{ . }}
  duration: 87600h
  # With a new key, a renewed CA would not match the certificates in use.
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Never}
  issuerRef: {name: {{ $name }}-self-signed}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $name }}-{{ . }}
  namespace: {{ $.Release.Namespace | quote }}
  labels: {{- include "busbar.labels" $ | nindent 4 }}
spec:
  ca: {secretName: {{ $name }}-{{ . }}}
{{- end }}
{{- range $role, $certificate := $certificates }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-{{ $role }}
  namespace: {{ $.Release.Namespace | quote }}
  labels: {{- include "busbar.labels" $ | nindent 4 }}
spec:
  secretName: {{ include "busbar.secret" (list $ $role) | quote }}
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
  issuerRef: {name: {{ $name }}-{{ $certificate.ca }}}
  {{- toYaml $certificate.spec | nindent 2 }}
{{- end }}
{{- end }}
