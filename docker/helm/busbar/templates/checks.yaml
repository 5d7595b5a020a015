{{/* Rules between values. values.schema.json has those for single ones. */}}
{{- with .Values }}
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
{{- if and (.settings | default dict).file (not (include "busbar.isAtLeast04" $)) }}
{{- fail "settings.file needs an image of 0.4.0 or later: check image.tag and featureLevel" }}
{{- end }}
{{- $minor := include "busbar.minorVersion" $ }}
{{- $imageLevel := include "busbar.imageLevel" $ | atoi }}
{{- if and $minor (eq (toString .featureLevel) "keep") (gt (include "busbar.featureLevel" $ | atoi) $imageLevel) }}
{{- fail (printf "an image of 0.%s can't run above feature level %d: check image.tag, or set featureLevel to %d if `busbar cluster status` still shows that" $minor $imageLevel $imageLevel) }}
{{- end }}
{{- if and .monitoring.serviceMonitor (eq .security.mode "enforced") (not .monitoring.tokenSecret) }}
{{- fail "set monitoring.tokenSecret: an enforced node serves its metrics only with credentials" }}
{{- end }}
{{- end }}
