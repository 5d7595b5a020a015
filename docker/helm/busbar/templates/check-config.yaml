{{- if .Values.jobs.checkConfig -}}
# Stops an upgrade whose image refuses its configuration or the running cluster's feature level, before the StatefulSet
# changes. Afterwards, every pod that is evicted would come back with that image and configuration.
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
      {{- /* A mesh's sidecar would keep it from ending. If it can't reach the nodes, it checks only the configuration. */}}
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
            - --server={{ include "busbar.seeds" (list . 7400) | fromJsonArray | join "," }}
            {{- include "busbar.flags" . | nindent 12 }}
          env:
            - {name: POD_NAME, value: {{ include "busbar.name" . }}-0}
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            {{- if .Values.tls.enabled }}{{ include "busbar.adminEnv" . | nindent 12 }}{{ end }}
            {{- with .Values.extraEnv }}{{ toYaml . | nindent 12 }}{{ end }}
          resources: {{- include "busbar.jobResources" . | nindent 12 }}
          volumeMounts:
            - {name: config, mountPath: /etc/busbar/config, readOnly: true}
            {{- if .Values.tls.enabled }}
            - {name: server, mountPath: /etc/busbar/server, readOnly: true}
            - {name: admin, mountPath: /etc/busbar/admin, readOnly: true}
            {{- end }}
      volumes:
        {{- include "busbar.configVolume" . | nindent 8 }}
        {{- if .Values.tls.enabled }}
        - name: server
          secret:
            secretName: {{ include "busbar.secret" (list . "server") | quote }}
            items: [{key: ca.crt, path: ca.crt}]
            optional: true
        - name: admin
          secret: {secretName: {{ include "busbar.secret" (list . "admin") | quote }}, optional: true}
        {{- end }}
{{- end }}
