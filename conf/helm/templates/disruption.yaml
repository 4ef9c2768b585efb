# Host maintenance may stop only one node at a time.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "hermod.name" . }}
  labels: {{- include "hermod.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "hermod.selector" . | nindent 6 }}
