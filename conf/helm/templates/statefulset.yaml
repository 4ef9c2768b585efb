{{- define "hermod.pod" -}}
{{- $ports := include "hermod.ports" . | fromYaml -}}
{{- $secrets := dict "tls" (.Values.tls).secret "users" (.Values.auth).usersSecret "rules" (.Values.auth).rulesSecret -}}
metadata:
  labels: {{- include "hermod.labels" . | nindent 4 }}
  annotations:
    # A configuration change triggers a rolling restart.
    checksum/config: {{ include "hermod.config" . | sha256sum }}
    {{- range $key, $value := omit (.Values.podAnnotations | default dict) "checksum/config" }}
    {{ quote $key }}: {{ ternary $value (toJson $value) (kindIs "string" $value) | quote }}
    {{- end }}
spec:
  {{- include "hermod.podSettings" . | nindent 2 }}
  # A node hands over its clients and Raft leadership before it exits.
  terminationGracePeriodSeconds: 60
  topologySpreadConstraints:
    # If possible, each node runs on a machine of its own.
    - maxSkew: 1
      topologyKey: kubernetes.io/hostname
      whenUnsatisfiable: ScheduleAnyway
      labelSelector:
        matchLabels: {{- include "hermod.selector" . | nindent 10 }}
    {{- if (.Values.zones).spread }}
    # A volume pins its pod to a zone permanently, so it is better to wait than to start in a crowded zone.
    - maxSkew: 1
      topologyKey: topology.kubernetes.io/zone
      whenUnsatisfiable: DoNotSchedule
      labelSelector:
        matchLabels: {{- include "hermod.selector" . | nindent 10 }}
    {{- end }}
  containers:
    - name: hermod
      {{- include "hermod.containerSettings" . | nindent 6 }}
      env:
        - name: POD_IP
          valueFrom: {fieldRef: {fieldPath: status.podIP}}
        - name: POD_NAME
          valueFrom: {fieldRef: {fieldPath: metadata.name}}
      {{- if (.Values.zones).spread }}
        - name: ZONE
          valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
        {{- $labels := dig "clusterConfig" "labels" "" (.Values.config | default dict) }}
        {{- if kindIs "map" $labels }}
          {{- $pairs := list }}
          {{- range $key, $value := $labels }}{{ $pairs = append $pairs (printf "%s=%v" $key $value) }}{{ end }}
          {{- $labels = join "," $pairs }}
        {{- end }}
        # --define replaces the labels in the file.
        - name: LABELS
          value: {{ $labels | default "" | quote }}
      # A node refuses an empty label. Without a zone it starts, and `hermod status` reports the missing label.
      command: [sh, -c, 'exec hermod "$@" "--define=clusterConfig.labels=$LABELS${ZONE:+,zone=$ZONE}"', hermod]
      {{- end }}
      args:
        - start
        - --config=/etc/hermod/node.yml
        - --define=clusterConfig.host=$(POD_IP)
        - --define=clusterConfig.name=$(POD_NAME)
      ports:
        {{- range $ports.clients }}
        - {name: {{ .name }}, containerPort: {{ .port }}}
        {{- end }}
        - {name: http, containerPort: {{ $ports.http }}}
        - {name: cluster, containerPort: {{ $ports.cluster }}}
        - {name: cluster-udp, containerPort: {{ $ports.cluster }}, protocol: UDP}
      {{- $scheme := upper $ports.scheme }}
      # Ten minutes to open the data directory
      startupProbe: {httpGet: {path: /health, port: http, scheme: {{ $scheme }}}, periodSeconds: 5, failureThreshold: 120}
      livenessProbe: {httpGet: {path: /health, port: http, scheme: {{ $scheme }}}, timeoutSeconds: 5}
      # A drained node waits 5 s for the Service to drop it, and then refuses clients.
      readinessProbe:
        {{- /* A rolling upgrade waits for each pod to become ready. Both roles have one path, so a change restarts nothing. */}}
        httpGet: {path: {{ if .Values.regionRole }}"/ready?standby=ok"{{ else }}/ready{{ end }}, port: http, scheme: {{ $scheme }}}
        timeoutSeconds: 5
        periodSeconds: 1
        failureThreshold: 3
      resources: {{- toYaml .Values.resources | nindent 8 }}
      # Without subPath, Kubernetes updates the files of a changed Secret, and the node reads them again.
      volumeMounts:
        - {name: data, mountPath: /var/lib/hermod}
        - {name: tmp, mountPath: /tmp}
        - {name: config, mountPath: /etc/hermod, readOnly: true}
        - {name: secret, mountPath: /run/secrets/hermod, readOnly: true}
        {{- range $volume, $secret := $secrets }}
        {{- if $secret }}
        - {name: {{ $volume }}, mountPath: /run/secrets/hermod-{{ $volume }}, readOnly: true}
        {{- end }}
        {{- end }}
        {{- range $at, $secret := .Values.extraSecrets }}
        - {name: extra-{{ $at }}, mountPath: /run/secrets/hermod-extra/{{ $secret }}, readOnly: true}
        {{- end }}
  volumes:
    # For files that commands write, such as the report of `hermod support`
    - name: tmp
      emptyDir: {}
    - name: config
      configMap: {name: {{ include "hermod.name" . }}}
    - name: secret
      secret: {secretName: {{ include "hermod.secret" . }}, defaultMode: 0440}
    {{- range $volume, $secret := $secrets }}
    {{- if $secret }}
    - name: {{ $volume }}
      secret: {secretName: {{ quote $secret }}, defaultMode: 0440}
    {{- end }}
    {{- end }}
    {{- range $at, $secret := .Values.extraSecrets }}
    - name: extra-{{ $at }}
      secret: {secretName: {{ quote $secret }}, defaultMode: 0440}
    {{- end }}
{{- end -}}

{{- include "hermod.refuseHarm" . -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "hermod.name" . }}
  labels: {{- include "hermod.labels" . | nindent 4 }}
  annotations: {{- include "hermod.state" . | nindent 4 }}
spec:
  replicas: {{ .Values.replicas }}
  # A pod becomes ready only after the nodes have found each other.
  podManagementPolicy: Parallel
  serviceName: {{ include "hermod.name" . }}-nodes
  selector:
    matchLabels: {{- include "hermod.selector" . | nindent 6 }}
  template: {{- include "hermod.pod" . | nindent 4 }}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ . }}
        {{- end }}
        resources: {requests: {storage: {{ .Values.storage.size }}}}
