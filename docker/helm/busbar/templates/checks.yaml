{{/* Rules between values. values.schema.json has those for single ones. */}}
{{- with .Values }}
{{- if not .security.mode }}
{{- fail "set security.mode. `open` keeps the behaviour that the chart has had so far: anyone who reaches a pod can do anything. `enforced` requires TLS, credentials and rights, and a running cluster passes through `permissive` to get there: see docs/operating/KUBERNETES.md" }}
{{- end }}
{{- $hasClients := or (kindIs "slice" .allowedClients) .allowedClients }}
{{- if and (include "busbar.hasNetworkPolicy" $) (not $hasClients) }}
{{- fail "set allowedClients to those who may connect: a list of a NetworkPolicy's sources, such as [{podSelector: {}}] for this namespace; [] to leave that to your own policies; or `anyone`, which also overrides a namespace that denies by default. See docs/operating/KUBERNETES.md" }}
{{- end }}
{{- if and (not (include "busbar.hasNetworkPolicy" $)) (kindIs "slice" .allowedClients) }}
{{- fail "allowedClients keeps nobody out without the NetworkPolicy: remove it, or set networkPolicy to true" }}
{{- end }}
{{- if and (not .tls.enabled) (or (ne .security.mode "open") .tls.certManager .external.tlsSecret) }}
{{- fail "set tls.enabled: tls.certManager, external.tlsSecret and any security.mode but open need it" }}
{{- end }}
{{- if and .external.enabled (not .external.domain) }}
{{- fail "set external.domain: clients outside reach each pod at POD.DOMAIN" }}
{{- end }}
{{- if and .external.enabled (eq .external.type "LoadBalancer") (ne .security.mode "enforced") (not .external.loadBalancerSourceRanges) }}
{{- fail "anyone who reaches the load balancers could do anything: set security.mode to enforced, or external.loadBalancerSourceRanges" }}
{{- end }}
{{- if and (not .remote.url) (or .remote.region .remote.endpoint) }}
{{- fail "set remote.url: remote.region and remote.endpoint need it" }}
{{- end }}
{{- if or (regexMatch "[@?]" .remote.endpoint) (regexMatch "^[^f].*@|[?]" .remote.url) }}
{{- fail "a URL in remote can't have credentials or a query: use remote.credentialsSecret" }}
{{- end }}
{{- $lowest := include "busbar.lowestLevel" $ | atoi }}
{{- $recorded := include "busbar.recordedLevel" $ | atoi }}
{{- if and $recorded (lt $recorded $lowest) (include "busbar.hasPods" $) }}
{{- fail (printf "the running cluster is held at feature level %d, and this version needs %d. If it runs 0.7.0, first set featureLevel to %d with the chart and image of 0.7.0. Otherwise stop all pods first: see \"Older data\" in docs/operating/KUBERNETES.md" $recorded $lowest $lowest) }}
{{- end }}
{{- $level := include "busbar.featureLevel" $ | atoi }}
{{- if and $level (lt $level $lowest) }}
{{- fail (printf "featureLevel is %v, which holds the cluster at level %d, where this version serves no clients: set featureLevel to %d. That can't be rolled back, so first read \"Older data\" in docs/operating/KUBERNETES.md" .featureLevel $level $lowest) }}
{{- end }}
{{- if and .monitoring.serviceMonitor (eq .security.mode "enforced") (not .monitoring.tokenSecret) }}
{{- fail "set monitoring.tokenSecret: an enforced node serves its metrics only with credentials" }}
{{- end }}
{{- end }}
