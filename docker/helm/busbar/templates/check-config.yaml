{{- if .Values.jobs.checkConfig -}}
# Stops an upgrade whose image refuses its configuration, before the StatefulSet changes. Afterwards, every pod that is
# evicted would come back with that configuration.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "busbar.name" . }}-check-config
  namespace: {{ $.Release.Namespace | quote }}
  labels: {{- include "busbar.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 0
  template:
    metadata:
      {{- /* It needs no network, and a mesh's sidecar would keep it from ending. */}}
      {{- $labels := dict "sidecar.istio.io/inject" "false" }}
      {{- $annotations := dict "linkerd.io/inject" "disabled" "busbar/node.toml" (include "busbar.config" .) }}
      {{- include "busbar.jobMetadata" (list . $labels $annotations) | nindent 6 }}
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      {{- include "busbar.pod" . | nindent 6 }}
      containers:
        - name: check-config
          {{- include "busbar.container" . | nindent 10 }}
          args:
            - check-config
            # cert-manager may issue the certificates only after the upgrade.
            - --skip-files
            {{- include "busbar.flags" . | nindent 12 }}
          env:
            - {name: POD_NAME, value: {{ include "busbar.name" . }}-0}
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            {{- with .Values.extraEnv }}{{ toYaml . | nindent 12 }}{{ end }}
          resources: {{- include "busbar.jobResources" . | nindent 12 }}
          volumeMounts:
            - {name: config, mountPath: /etc/busbar/config, readOnly: true}
      volumes: {{- include "busbar.configVolume" . | nindent 8 }}
{{- end }}
