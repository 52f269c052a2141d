# Kept out of the pod template, where a change would restart every replica.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "palyra.labels" . | nindent 4 }}
data:
  replicas: {{ quote .Values.replicas }}
