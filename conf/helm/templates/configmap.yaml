apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "hermod.name" . }}
  labels: {{- include "hermod.labels" . | nindent 4 }}
  # The StatefulSet has these too, but is deleted for a moment when the volumes grow.
  annotations: {{- include "hermod.state" . | nindent 4 }}
data:
  {{- /* The number of nodes is no part of the checksum, so that a change of it restarts no node. */}}
  {{- $expected := dict "clusterConfig" (dict "expectedNodes" (max 1 .Values.replicas)) }}
  node.yml: | {{- mustMergeOverwrite $expected (include "hermod.config" . | fromYaml) | toYaml | nindent 4 }}
