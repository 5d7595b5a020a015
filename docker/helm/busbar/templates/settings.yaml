{{- $name := include "busbar.name" . }}
{{- $settings := .Values.settings }}
{{- if $settings.file }}
{{- /* With a fixed name, a Job that still retries could apply another revision's file with its own flags. */}}
{{- $map := print $name "-settings-" (toJson $settings | sha256sum | trunc 8) -}}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $map }}
  namespace: {{ $.Release.Namespace | quote }}
  labels: {{- include "busbar.labels" . | nindent 4 }}
data:
  {{- $text := kindIs "string" $settings.file | ternary $settings.file (toYaml $settings.file) }}
  {{- dict "settings.yaml" $text | toYaml | nindent 2 }}
---
# A rollback does not run it: an older file would prune newer topics.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-settings
  namespace: {{ $.Release.Namespace | quote }}
  labels: {{- include "busbar.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: post-install,post-upgrade
    # It stays, because its log has the changes.
    helm.sh/hook-delete-policy: before-hook-creation
spec:
  # A refused file fails after half a minute. Without `helm --wait` the nodes may not be up yet, which does not count.
  backoffLimit: 2
  activeDeadlineSeconds: 1800
  podFailurePolicy:
    rules:
      - {action: Ignore, onExitCodes: {containerName: ready, operator: In, values: [1]}}
  template:
    metadata: {{- include "busbar.jobMetadata" (list . dict dict) | nindent 6 }}
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      {{- include "busbar.pod" . | nindent 6 }}
      initContainers:
        - name: ready
          {{- include "busbar.settingsContainer" . | nindent 10 }}
          args: [health, --ready, "--exclude=draining,disk"]
      containers:
        - name: apply
          {{- include "busbar.settingsContainer" . | nindent 10 }}
          args:
            - apply
            - -f
            - /etc/busbar/settings/settings.yaml
            {{- if $settings.prune }}
            - --prune
            {{- end }}
            {{- if $settings.allowDataLoss }}
            - --allow-data-loss
            {{- end }}
      volumes:
        - name: settings
          configMap: {name: {{ $map }}}
        {{- if .Values.tls.enabled }}
        - name: server
          secret: {secretName: {{ include "busbar.secret" (list . "server") | quote }}, items: [{key: ca.crt, path: ca.crt}]}
        - name: admin
          secret: {secretName: {{ include "busbar.secret" (list . "admin") | quote }}}
        {{- end }}
{{- end }}
