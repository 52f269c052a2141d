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
{{- fail "config.replica and config.listen are the chart's own: its probes and Services depend on them" }}
{{- end }}
{{- $listen := ternary (dict "host" "::" "metrics" "[::]:7445") (dict "host" "0.0.0.0" "metrics" "0.0.0.0:7445") .Values.ipv6 }}
{{- $pod := "$(POD_NAME).$(POD_DOMAIN)" }}
{{- $advertise := dict "host" $pod "peers" (print $pod ":7444") "metrics" (print $pod ":7445") }}
{{- with .Values.external.domain }}{{ $_ := set $advertise "host" (print "$(POD_NAME)." .) }}{{ end }}
{{- range $section, $keys := mergeOverwrite (dict "listen" $listen "advertise" $advertise) .Values.config }}
{{- range $key, $value := $keys }}
- name: {{ printf "PALYRAD_%s_%s" $section $key | upper }}
  value: {{ kindIs "string" $value | ternary $value (toJson $value) | quote }}
{{- end }}
{{- end }}
{{- end }}
