apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-peers
  labels: {{- include "palyra.labels" . | nindent 4 }}
spec:
  clusterIP: None
  # No replica is ready before it has found the others.
  publishNotReadyAddresses: true
  selector: {{- include "palyra.labels" . | nindent 4 }}
  ports:
    - {name: peers, port: 7444}
    - {name: metrics, port: 7445}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "palyra.labels" . | nindent 4 }}
spec:
  selector: {{- include "palyra.labels" . | nindent 4 }}
  ports: {{- include "palyra.ports" . | nindent 4 }}
---
# For diagnosis: without a quorum no pod is ready, and the Service above has no endpoints.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-all
  labels: {{- include "palyra.labels" . | nindent 4 }}
spec:
  publishNotReadyAddresses: true
  selector: {{- include "palyra.labels" . | nindent 4 }}
  ports: {{- include "palyra.ports" . | nindent 4 }}
{{- $public := .Values.public | default dict }}
{{- if $public.host }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-public
  labels: {{- include "palyra.labels" . | nindent 4 }}
  annotations: {{ toJson ($public.annotations | default dict) }}
spec:
  {{- if ne (toString $public.type) "ClusterIP" }}
  type: LoadBalancer
  # Limits per source need the client's own address.
  externalTrafficPolicy: Local
  {{- end }}
  selector: {{- include "palyra.labels" . | nindent 4 }}
  ports:
    - {name: public, port: {{ $public.port | default 443 }}, targetPort: public}
{{- end }}
{{- if .Values.external.domain }}
{{- range until (int .Values.replicas) }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $.Release.Name }}-{{ . }}
  labels: {{- include "palyra.labels" $ | nindent 4 }}
  annotations: {{ toJson $.Values.external.annotations }}
spec:
  type: LoadBalancer
  # Limits per source need the client's own address.
  externalTrafficPolicy: Local
  # A replica without a quorum still answers `palyra cluster status`.
  publishNotReadyAddresses: true
  selector:
    statefulset.kubernetes.io/pod-name: {{ $.Release.Name }}-{{ . }}
  ports: {{- include "palyra.ports" $ | nindent 4 }}
    {{- if ne (toString $.Values.external.quic) "false" }}
    - {name: quic, port: 7443, protocol: UDP}
    {{- end }}
{{- end }}
{{- end }}
