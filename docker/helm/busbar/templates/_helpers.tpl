{{/* The longest name leaves room for the suffixes of pods, Services and revisions within a DNS label. */}}
{{- define "busbar.name" -}}
{{- $default := contains "busbar" .Release.Name | ternary .Release.Name (print .Release.Name "-busbar") }}
{{- $name := .Values.fullnameOverride | default $default }}
{{- if not (regexMatch "^[a-z]([a-z0-9-]{0,46}[a-z0-9])?$" $name) }}
{{- fail (printf "%q can't name the Services: set fullnameOverride to at most 48 of a-z 0-9 -, with a letter first" $name) }}
{{- end }}
{{- $name }}
{{- end }}

{{/* A pod's host name is POD.DOMAIN. */}}
{{- define "busbar.domain" -}}
{{ include "busbar.name" . }}-nodes.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* The names of the bootstrap Service, as a JSON list. */}}
{{- define "busbar.serviceHosts" -}}
{{- $name := include "busbar.name" . }}
{{- $host := print $name "." .Release.Namespace }}
{{- list $name $host (print $host ".svc") (print $host ".svc." .Values.clusterDomain) | toJson }}
{{- end }}

{{/* Takes the root and a role: server, peer or admin. */}}
{{- define "busbar.secret" -}}
{{- $root := first . }}
{{- get $root.Values.tls (print (last .) "Secret") | default (print (include "busbar.name" $root) "-" (last .)) }}
{{- end }}

{{- define "busbar.selector" -}}
app.kubernetes.io/name: busbar
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "busbar.jobSelector" -}}
app.kubernetes.io/name: busbar-job
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{/* After an upgrade with --reuse-values, the key may be missing. */}}
{{- define "busbar.hasNetworkPolicy" -}}
{{ if ne (toString .Values.networkPolicy) "false" }}true{{ end }}
{{- end }}

{{- define "busbar.labels" -}}
{{ include "busbar.selector" . }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ .Chart.Name }}-{{ .Chart.Version | replace "+" "_" }}
{{- end }}

{{/* Takes the root and a port. The addresses of the first three pods, as a JSON list. */}}
{{- define "busbar.seeds" -}}
{{- $root := first . }}
{{- $seeds := list }}
{{- range until (min 3 $root.Values.replicas | int) }}
{{- $seeds = append $seeds (printf "%s-%d.%s:%d" (include "busbar.name" $root) . (include "busbar.domain" $root) (last $)) }}
{{- end }}
{{- toJson $seeds }}
{{- end }}

{{- define "busbar.listenHost" -}}
{{ .Values.listenHost | default "[::]" }}
{{- end }}

{{/* Takes the root, and a port's name and number. A mesh would parse a port named grpc or http as plaintext. Until a
cluster is enforced, a port takes connections with and without TLS. */}}
{{- define "busbar.port" -}}
{{- $values := (first .).Values }}
{{- $name := index . 1 }}
{{- $protocol := "tcp" }}
{{- if eq $values.security.mode "enforced" }}{{ $protocol = eq $name "http" | ternary "https" "tls" }}
{{- else if and (not $values.tls.enabled) (not $values.opaquePorts) (has $name (list "grpc" "http")) }}{{ $protocol = $name }}
{{- end -}}
{name: {{ $name }}, port: {{ last . }}, appProtocol: {{ $protocol }}}
{{- end }}

{{/* An annotation for the pods and the Services. Linkerd ignores appProtocol for a pod's own address. */}}
{{- define "busbar.opaquePorts" -}}
config.linkerd.io/opaque-ports: "7500,9092,9094{{ if .Values.opaquePorts }},7400,7401,7600{{ end }}"
{{- end }}

{{/* A value in TOML. `toToml` would write whole numbers as floats. */}}
{{- define "busbar.toml" -}}
{{- if kindIs "map" . -}}
{ {{- range $i, $key := keys . | sortAlpha }}{{ if $i }}, {{ end }}{{ $key }} = {{ include "busbar.toml" (get $ $key) }}{{ end -}} }
{{- else if kindIs "slice" . -}}
[ {{- range $i, $item := . }}{{ if $i }}, {{ end }}{{ include "busbar.toml" $item }}{{ end -}} ]
{{- else -}}
{{ toJson . }}
{{- end }}
{{- end }}

{{/* The node.toml of all pods. From three replicas on it does not depend on their number, so scaling restarts none. */}}
{{- define "busbar.config" -}}
{{- $name := include "busbar.name" . }}
{{- $seeds := include "busbar.seeds" (list . 7500) | fromJsonArray }}
{{- /* With the namespace in its name, a cluster rejects another's pod that has got the address of one of its own. */}}
{{- $cluster := print $name "." .Release.Namespace | trunc 64 }}
{{- $config := dict
  "node" (dict "data_dir" "/var/lib/busbar/data" "stop_wait_ms" (mul .Values.stopWaitSeconds 1000))
  "cluster" (dict "name" $cluster "seeds" $seeds "replace_dead_node" true)
  "listen" (dict "http_hosts" (include "busbar.serviceHosts" . | fromJsonArray))
  "security" (deepCopy .Values.security) }}
{{- $level := include "busbar.featureLevel" . | atoi }}
{{- if $level }}{{ $_ := set $config.cluster "feature_level_max" $level }}{{ end }}
{{- /* Argo CD and `helm template` can't look up the level, so the nodes hold it. */}}
{{- if eq (toString .Values.featureLevel) "keep" }}{{ $_ := set $config.cluster "keep_feature_level" true }}{{ end }}
{{- if .Values.healing.enabled }}
{{- $_ := set $config.cluster "heal_after_ms" .Values.healing.after }}
{{- end }}
{{- if .Values.tls.enabled }}
{{- $_ := set $config "tls" (dict
  "cert_file" "/etc/busbar/server/tls.crt"
  "key_file" "/etc/busbar/server/tls.key"
  "client_ca_file" "/etc/busbar/admin/ca.crt"
  "peer_cert_file" "/etc/busbar/peer/tls.crt"
  "peer_key_file" "/etc/busbar/peer/tls.key"
  "peer_ca_file" "/etc/busbar/peer/ca.crt") }}
{{- end }}
{{- if .Values.remote.url }}
{{- $remote := dict }}
{{- range $key, $value := pick .Values.remote "url" "region" "endpoint" }}
{{- if $value }}{{ $_ := set $remote $key $value }}{{ end }}
{{- end }}
{{- if .Values.remote.caSecret }}{{ $_ := set $remote "ca_file" "/etc/busbar/remote/ca.crt" }}{{ end }}
{{- $_ := set $config "remote" $remote }}
{{- end }}
{{- range $section, $keys := mergeOverwrite $config .Values.config }}
[{{ $section }}]
{{- range $key, $value := $keys }}
{{- if not (kindIs "invalid" $value) }}
{{ $key }} = {{ include "busbar.toml" $value }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{/* The value of `listen.named`. */}}
{{- define "busbar.externalListener" -}}
{{- $host := print "$(POD_NAME)." .Values.external.domain }}
{{- $bound := include "busbar.listenHost" . }}
{{- $listener := dict "name" "external" "address" (print $bound ":7401") "advertise" (print $host ":7401") }}
{{- if .Values.kafka.enabled }}
{{- $_ := merge $listener (dict "kafka_address" (print $bound ":9094") "advertise_kafka" (print $host ":9094")) }}
{{- end }}
{{- if .Values.external.tlsSecret }}
{{- $_ := merge $listener (dict "cert_file" "/etc/busbar/external/tls.crt" "key_file" "/etc/busbar/external/tls.key") }}
{{- end }}
{{- include "busbar.toml" (list $listener) }}
{{- end }}
