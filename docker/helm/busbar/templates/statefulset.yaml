{{- $name := include "busbar.name" . }}
{{- $host := print "$(POD_NAME)." (include "busbar.domain" .) }}
{{- $scheme := .Values.tls.enabled | ternary "HTTPS" "HTTP" }}
{{- $secrets := dict }}
{{- if .Values.tls.enabled }}
{{- range list "server" "peer" "admin" }}
{{- $_ := set $secrets . (include "busbar.secret" (list $ .)) }}
{{- end }}
{{- end }}
{{- with .Values.remote.caSecret }}
{{- $_ := set $secrets "remote" . }}
{{- end }}
{{- if and .Values.external.enabled .Values.external.tlsSecret }}
{{- $_ := set $secrets "external" .Values.external.tlsSecret }}
{{- end -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "busbar.labels" . | nindent 4 }}
spec:
  serviceName: {{ $name }}-nodes
  replicas: {{ .Values.replicas }}
  # Nodes need each other to become ready.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "busbar.selector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "busbar.selector" . | nindent 8 }}
        {{- with .Values.podLabels }}{{ toYaml . | nindent 8 }}{{ end }}
      annotations:
        checksum/config: {{ include "busbar.config" . | sha256sum | quote }}
        {{- with .Values.podAnnotations }}{{ toYaml . | nindent 8 }}{{ end }}
    spec:
      # The shutdown's timeouts add up to 22 s.
      terminationGracePeriodSeconds: {{ add .Values.stopWaitSeconds 30 }}
      # They would add variables that start with BUSBAR_.
      enableServiceLinks: false
      {{- with .Values.serviceAccountName }}
      serviceAccountName: {{ . | quote }}
      {{- end }}
      automountServiceAccountToken: {{ .Values.automountServiceAccountToken }}
      securityContext: {{- toYaml .Values.podSecurityContext | nindent 8 }}
      {{- with .Values.image.pullSecrets }}
      imagePullSecrets: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with pick .Values "nodeSelector" "tolerations" "priorityClassName" }}{{ toYaml . | nindent 6 }}{{ end }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: {{ .Values.zoneSpread }}
          labelSelector:
            matchLabels: {{- include "busbar.selector" . | nindent 14 }}
      affinity:
        {{- with .Values.affinity }}{{ toYaml . | nindent 8 }}{{ else }}
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {{- include "busbar.selector" . | nindent 20 }}
        {{- end }}
      containers:
        - name: busbar
          image: {{ print .Values.image.repository ":" (.Values.image.tag | default .Chart.AppVersion) | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args:
            - serve
            - --config=/etc/busbar/config/node.toml
            - --listen.address={{ .Values.listenHost }}:7400
            - --listen.advertise={{ $host }}:7400
            - --listen.peer_address={{ .Values.listenHost }}:7500
            - --listen.advertise_peer={{ $host }}:7500
            - --listen.http_address={{ .Values.listenHost }}:7600
            {{- if .Values.kafka.enabled }}
            - --listen.kafka_address={{ .Values.listenHost }}:9092
            - --listen.advertise_kafka={{ $host }}:9092
            {{- end }}
            {{- if .Values.external.enabled }}
            - {{ print "--listen.named=" (include "busbar.externalListener" .) | squote }}
            {{- end }}
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            # From 1.35, Kubernetes copies this label from the machine. Without it, the node has no rack.
            - name: BUSBAR_DEFAULT_NODE__RACK
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
            - {name: TOKIO_WORKER_THREADS, value: {{ .Values.workerThreads | quote }}}
            # For `kubectl exec POD -- busbar ..`.
            - {name: BUSBAR_SERVER, value: "{{ $host }}:7400"}
            {{- if .Values.tls.enabled }}
            - {name: BUSBAR_TLS_CA, value: /etc/busbar/server/ca.crt}
            - {name: BUSBAR_TLS_CERT, value: /etc/busbar/admin/tls.crt}
            - {name: BUSBAR_TLS_KEY, value: /etc/busbar/admin/tls.key}
            {{- end }}
            {{- with .Values.extraEnv }}{{ toYaml . | nindent 12 }}{{ end }}
          {{- with .Values.remote.credentialsSecret }}
          envFrom:
            - secretRef: {name: {{ . | quote }}}
          {{- end }}
          ports:
            - {name: grpc, containerPort: 7400}
            - {name: peer, containerPort: 7500}
            - {name: http, containerPort: 7600}
            {{- if .Values.kafka.enabled }}
            - {name: kafka, containerPort: 9092}
            {{- end }}
          # This also responds while a node recovers its log or waits for its seeds, so it needs no startup probe.
          livenessProbe:
            httpGet: {path: /livez, port: http, scheme: {{ $scheme }}}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # A draining or full node still serves, and must not hold up a rolling update.
          readinessProbe:
            httpGet: {path: "/readyz?exclude=draining,disk", port: http, scheme: {{ $scheme }}}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 2
          resources: {{- toYaml .Values.resources | nindent 12 }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          terminationMessagePolicy: FallbackToLogsOnError
          # Without subPath, so that renewed certificates reach the node.
          volumeMounts:
            - {name: data, mountPath: /var/lib/busbar}
            - {name: config, mountPath: /etc/busbar/config, readOnly: true}
            {{- range $role, $_ := $secrets }}
            - {name: {{ $role }}, mountPath: /etc/busbar/{{ $role }}, readOnly: true}
            {{- end }}
            {{- with .Values.extraVolumeMounts }}{{ toYaml . | nindent 12 }}{{ end }}
      volumes:
        - name: config
          configMap: {name: {{ $name }}}
        {{- range $role, $secret := $secrets }}
        - name: {{ $role }}
          secret: {secretName: {{ $secret | quote }}}
        {{- end }}
        {{- with .Values.extraVolumes }}{{ toYaml . | nindent 8 }}{{ end }}
  # The claims outlive their pods and the release.
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ . | quote }}
        {{- end }}
        resources:
          requests: {storage: {{ .Values.storage.size }}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  labels: {{- include "busbar.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "busbar.selector" . | nindent 6 }}
