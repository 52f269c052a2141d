apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "palyra.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  # A pod that waits to be joined, or is in maintenance, must not block the drain of its machine.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {{- include "palyra.labels" . | nindent 6 }}
