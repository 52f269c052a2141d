{{- define "palyra.labels" -}}
app.kubernetes.io/name: palyra
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "palyra.ports" -}}
- {name: https, port: 7440}
- {name: node, port: 7441}
- {name: enrol, port: 7442}
{{- end }}

{{/* The configuration as variables. palyrad.toml stays on the volume, because it holds the replica's identity. */}}
{{- define "palyra.config" -}}
{{- if or .Values.config.replica .Values.config.listen }}
{{- fail "config.replica and config.listen are managed by the chart, whose probes and Services depend on them; remove them from your values" }}
{{- end }}
{{- $listen := ternary (dict "host" "::" "metrics" "[::]:7445") (dict "host" "0.0.0.0" "metrics" "0.0.0.0:7445") .Values.ipv6 }}
{{- /* Nodes would otherwise try the unreachable UDP port before each fallback to gRPC. */}}
{{- if and .Values.external.domain (eq (toString .Values.external.quic) "false") }}{{ $_ := set $listen "quic" "off" }}{{ end }}
{{- $pod := "$(POD_NAME).$(POD_DOMAIN)" }}
{{- $advertise := dict "host" $pod "peers" (print $pod ":7444") "metrics" (print $pod ":7445") }}
{{- with .Values.external.domain }}{{ $_ := set $advertise "host" (print "$(POD_NAME)." .) }}{{ end }}
{{- /* `helm upgrade --reuse-values` from an earlier chart has no such section. */}}
{{- $public := .Values.public | default dict }}
{{- with $public.host }}
{{- $_ := set $listen "public" (ternary "[::]:7447" "0.0.0.0:7447" $.Values.ipv6) }}
{{- $_ := set $advertise "public" (printf "%s:%d" . (int ($public.port | default 443))) }}
{{- end }}
{{- with $public.proxyProtocolFrom }}{{ $_ := set $listen "proxy_protocol_from" . }}{{ end }}
{{- range $section, $keys := mergeOverwrite (dict "listen" $listen "advertise" $advertise) .Values.config }}
{{- range $key, $value := $keys }}
- name: {{ printf "PALYRAD_%s_%s" $section $key | upper }}
  value: {{ kindIs "string" $value | ternary $value (toJson $value) | quote }}
{{- end }}
{{- end }}
{{- end }}

{{/* One line for each value that is probably a mistake. A template cannot read the keys from values.schema.json. */}}
{{- define "palyra.warnings" -}}
{{- $sections := dict
  "image" (list "repository" "tag" "pullPolicy" "pullSecrets")
  "storage" (list "size" "className")
  "external" (list "domain" "quic" "annotations")
  "public" (list "host" "port" "type" "annotations" "proxyProtocolFrom")
  "resources" (list "requests" "limits" "claims") }}
{{- $others := list "global" "enabled" "strict" "replicas" "updateStrategy" "config" "maintenance" "clusterDomain"
  "ipv6" "antiAffinity" "nodeSelector" "tolerations" "priorityClassName" "podAnnotations" "podSecurityContext"
  "extraEnv" "extraVolumes" "extraVolumeMounts" }}
{{- range $key, $value := .Values }}
{{- if hasKey $sections $key }}
{{- range $inner, $_ := $value }}
{{- if not (has $inner (get $sections $key)) }}
warning: unknown key {{ $key }}.{{ $inner }}
{{- end }}
{{- end }}
{{- else if not (has $key $others) }}
warning: unknown key {{ $key }}
{{- end }}
{{- end }}
{{- if kindIs "float64" .Values.image.tag }}
warning: image.tag was read as the number {{ int64 .Values.image.tag }}: put it in quotes
{{- end }}
{{- end }}

{{/* YAML reads 1.10 as the number 1.1, and the text is lost. Whole numbers of up to 15 digits are exact. */}}
{{- define "palyra.image" -}}
{{- $repository := required "set image.repository to the repository that you pushed the image to" .Values.image.repository }}
{{- $tag := .Values.image.tag }}
{{- if kindIs "float64" $tag }}
{{- $tag = toJson $tag }}
{{- if not (regexMatch "^[0-9]{1,15}$" $tag) }}
{{- fail "image.tag was read as a number: put it in quotes, or use --set-string" }}
{{- end }}
{{- end }}
{{- printf "%s:%v" $repository ($tag | default .Chart.AppVersion) }}
{{- end }}

{{- define "palyra.pullSecrets" -}}
{{- $secrets := list }}
{{- range .Values.image.pullSecrets }}{{ $secrets = append $secrets (kindIs "string" . | ternary (dict "name" .) .) }}{{ end }}
{{- toJson $secrets }}
{{- end }}
