{{- $ports := include "hermod.ports" . | fromYaml -}}
# Nodes discover each other through this service.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "hermod.name" . }}-nodes
  labels: {{- include "hermod.labels" . | nindent 4 }}
spec:
  clusterIP: None
  # Nodes that are not ready have to find each other too.
  publishNotReadyAddresses: true
  selector: {{- include "hermod.selector" . | nindent 4 }}
  ports:
    - {name: cluster, port: {{ $ports.cluster }}, protocol: TCP}
    - {name: cluster-udp, port: {{ $ports.cluster }}, protocol: UDP}
    - {name: http, port: {{ $ports.http }}, protocol: TCP}
{{- if or $ports.clients .Values.service.extraPorts }}
---
# MQTT clients connect to this service, which routes only to nodes that accept them.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "hermod.name" . }}
  labels: {{- include "hermod.labels" . | nindent 4 }}
  {{- with .Values.service.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  selector: {{- include "hermod.selector" . | nindent 4 }}
    {{- if eq (toString .Values.regionRole) "standby" }}
    # No pod has this label. The service keeps its address, and routes to no standby pod.
    hermod/serves-clients: "true"
    {{- end }}
  ports:
    {{- range $ports.clients }}
    - {name: {{ .name }}, port: {{ .port }}, targetPort: {{ .name }}, protocol: TCP}
    {{- end }}
    {{- range .Values.service.extraPorts }}
    - {{ merge (deepCopy .) (dict "protocol" "TCP") | toJson }}
    {{- end }}
{{- end }}
---
# Backups and the dashboard use this service, which routes to the HTTP port of the ready nodes.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "hermod.name" . }}-http
  labels: {{- include "hermod.labels" . | nindent 4 }}
spec:
  selector: {{- include "hermod.selector" . | nindent 4 }}
  ports:
    - {name: http, port: {{ $ports.http }}, targetPort: http, protocol: TCP}
