{{/*
`helm upgrade --reuse-values` leaves out the defaults of values that the earlier chart lacked. So the templates write
`(.Values.tls).secret`, which also works without `tls`.
*/}}

{{/* Name of the StatefulSet, and beginning of all other names */}}
{{- define "hermod.name" -}}
{{- $name := ternary .Release.Name (printf "%s-%s" .Release.Name .Chart.Name) (contains .Chart.Name .Release.Name) -}}
{{- $name | trunc 50 | trimSuffix "-" -}}
{{- end -}}

{{- define "hermod.selector" -}}
app.kubernetes.io/name: {{ .Chart.Name }}
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end -}}

{{/* A version as the value of a label, which has at most 63 characters and no `+` */}}
{{- define "hermod.labelValue" -}}
{{- regexReplaceAll "[^a-zA-Z0-9]+$" (replace "+" "_" . | trunc 63) "" | quote -}}
{{- end -}}

{{- define "hermod.labels" -}}
{{ include "hermod.selector" . }}
app.kubernetes.io/version: {{ include "hermod.labelValue" .Chart.AppVersion }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ include "hermod.labelValue" (printf "%s-%s" .Chart.Name .Chart.Version) }}
{{- end -}}

{{- define "hermod.secret" -}}
{{- .Values.clusterSecret | default (printf "%s-cluster" (include "hermod.name" .)) -}}
{{- end -}}

{{/* Configuration file of all nodes: the values that Kubernetes needs, with those of the user */}}
{{- define "hermod.config" -}}
{{- $config := .Values.config | default dict -}}
{{- $cluster := dict "env" .Release.Name "port" 8899 "clusterDomainName" (printf "%s-nodes" (include "hermod.name" .)) "secret" "file:/run/secrets/hermod/secret" -}}
{{- $server := dict "tcpListener" (dict "host" "*") "wsListener" (dict "host" "*") -}}
{{- $api := dict "host" "*" -}}
{{- $auth := dict "providers" (list "clusterUsers") -}}
{{- /* The volume itself belongs to root. */ -}}
{{- $own := dict "dataDir" "/var/lib/hermod/data" "clusterConfig" $cluster "apiServerConfig" $api "mqttServiceConfig" (dict "server" $server) "auth" $auth -}}

{{- $tls := .Values.tls | default dict -}}
{{- $checksClients := ne ($tls.clientAuth | default "NONE") "NONE" -}}
{{- if $tls.secret -}}
  {{- $files := dict "certFile" "/run/secrets/hermod-tls/tls.crt" "keyFile" "/run/secrets/hermod-tls/tls.key" -}}
  {{- range list "tlsListener" "wssListener" -}}
    {{- $clients := ternary (dict "clientAuth" $tls.clientAuth "trustCertsFile" "/run/secrets/hermod-tls/ca.crt") dict $checksClients -}}
    {{- $_ := set $server . (dict "enable" true "host" "*" "sslConfig" (merge $clients $files)) -}}
  {{- end -}}
  {{- if $tls.only -}}
    {{- $_ := set $server.tcpListener "enable" false -}}
    {{- $_ := set $server.wsListener "enable" false -}}
  {{- end -}}
  {{- if $tls.http -}}
    {{- $_ := merge $api (dict "enableSSL" true "sslConfig" $files) -}}
  {{- end -}}
{{- else if or $tls.only $tls.http $checksClients -}}
  {{- fail "tls.only, tls.http and tls.clientAuth need a certificate: set tls.secret" -}}
{{- end -}}

{{- if (.Values.auth).usersSecret -}}
  {{- $_ := set $auth "usersFile" "/run/secrets/hermod-users/users.txt" -}}
{{- end -}}
{{- if (.Values.auth).rulesSecret -}}
  {{- $_ := set $auth "aclFile" "/run/secrets/hermod-rules/acl.yml" -}}
{{- end -}}

{{- if (.Values.zones).spread -}}
  {{- $stores := dict -}}
  {{- range $store := list "distWorkerConfig" "inboxStoreConfig" "retainStoreConfig" -}}
    {{- $theirs := dig "stateStoreConfig" $store "balanceConfig" "balancers" "" $config -}}
    {{- if not $theirs -}}
      {{- /* The list replaces the default balancers, so it names all of them. */ -}}
      {{- $balancers := list (dict "ReplicaCntBalancer" (dict "spreadVotersOver" "zone")) "RangeLeaderBalancer" -}}
      {{- if eq $store "inboxStoreConfig" }}{{ $balancers = prepend $balancers "RangeSplitBalancer" }}{{ end -}}
      {{- $_ := set $stores $store (dict "balanceConfig" (dict "balancers" $balancers)) -}}
    {{- else if not (contains "spreadVotersOver" (toJson $theirs)) -}}
      {{- fail (printf "zones.spread has no effect on your own balancers in config.stateStoreConfig.%s: give ReplicaCntBalancer the option `spreadVotersOver: zone` there" $store) -}}
    {{- end -}}
  {{- end -}}
  {{- $_ := set $own "stateStoreConfig" $stores -}}
{{- end -}}
{{- toYaml (mustMergeOverwrite (deepCopy $own) (deepCopy $config)) -}}
{{- end -}}

{{/* Ports that the configuration opens: `clients` has those for MQTT by name, and `scheme` is that of `http`. */}}
{{- define "hermod.ports" -}}
{{- $config := include "hermod.config" . | fromYaml -}}
clients:
{{- range list (list "mqtt" "tcpListener" 1883 true) (list "websocket" "wsListener" 8080 true) (list "mqtts" "tlsListener" 8883 false) (list "websocket-tls" "wssListener" 8443 false) }}
{{- $listener := get $config.mqttServiceConfig.server (index . 1) | default dict }}
{{- if eq (dig "enable" (index . 3) $listener | toString) "true" }}
  - {name: {{ index . 0 }}, port: {{ $listener.port | default (index . 2) | int }}}
{{- end }}
{{- end }}
{{- $api := $config.apiServerConfig }}
cluster: {{ $config.clusterConfig.port | default 8899 | int }}
http: {{ $api.httpPort | default 8091 | int }}
scheme: {{ if and (eq (toString $api.enableSSL) "true") ($api.sslConfig).certFile }}https{{ else }}http{{ end }}
{{- end -}}

{{/* Beginning of a command that runs `hermod` in a pod. Without `--config`, the program knows only the default port. */}}
{{- define "hermod.command" -}}
{{- $name := include "hermod.name" .root -}}
{{- $ports := include "hermod.ports" .root | fromYaml -}}
kubectl -n {{ .root.Release.Namespace }} exec {{ if .terminal }}-it {{ end }}{{ $name }}-0 -- {{ if eq $ports.scheme "https" -}}
env SSL_CERT_FILE=/run/secrets/hermod-tls/ca.crt hermod {{ .run }} --api https://localhost:{{ $ports.http }} --token-file /var/lib/hermod/data/api-token
{{- else -}}
hermod {{ .run }}{{ if ne (int $ports.http) 8091 }} --api 127.0.0.1:{{ $ports.http }}{{ end }}
{{- end -}}
{{- end -}}

{{/* Settings that the pods of nodes and of backups share */}}
{{- define "hermod.podSettings" -}}
automountServiceAccountToken: false
# Kubernetes would set variables such as HERMOD_PORT, which look like keys of the configuration.
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  {{- /* Helm removes a value that is set to null, so only a missing section stands for the default. */}}
  {{- with ternary (.Values.security).runAsUser 10001 (hasKey .Values "security") }}
  runAsUser: {{ int64 . }}
  runAsGroup: {{ int64 . }}
  fsGroup: {{ int64 . }}
  {{- end }}
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
{{- with .Values.imagePullSecrets }}
imagePullSecrets: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.nodeSelector }}
nodeSelector: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.tolerations }}
tolerations: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end -}}

{{/* Tag of the image. Helm reads each number in a values file as a float, and has lost its spelling by then. */}}
{{- define "hermod.tag" -}}
{{- $tag := .Values.image.tag | default (replace "+" "_" .Chart.AppVersion) -}}
{{- if not (kindIs "float64" $tag) -}}
  {{- $tag -}}
{{- else if regexMatch "^[0-9]{1,15}$" (toJson $tag) -}}
  {{- toJson $tag -}}
{{- else -}}
  {{- fail (printf "image.tag was read as the number %s, which may differ from what you wrote (1.10 becomes 1.1). Put it in quotes" (toJson $tag)) -}}
{{- end -}}
{{- end -}}

{{- define "hermod.containerSettings" -}}
image: "{{ .Values.image.repository }}:{{ include "hermod.tag" . }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end -}}

{{/* Values that the chart does not know, separated by commas. A template can't read values.schema.json. */}}
{{- define "hermod.unknownValues" -}}
{{- $whole := list "replicas" "imagePullSecrets" "config" "clusterSecret" "extraSecrets" "resources" "nodeSelector" "tolerations" "podAnnotations" "regionRole" "global" -}}
{{- $sections := dict
  "image" (list "repository" "tag" "pullPolicy")
  "tls" (list "secret" "clientAuth" "only" "http")
  "auth" (list "usersSecret" "rulesSecret")
  "security" (list "runAsUser")
  "zones" (list "spread")
  "storage" (list "size" "className")
  "backup" (list "schedule" "claim" "tokenSecret" "keep")
  "guard" (list "policies" "upgradeWhileMissing")
  "service" (list "type" "annotations" "extraPorts") -}}
{{- $unknown := list -}}
{{- range $key, $value := .Values -}}
  {{- if hasKey $sections $key -}}
    {{- range $inner, $_ := $value -}}
      {{- if not (has $inner (get $sections $key)) }}{{ $unknown = append $unknown (printf "%s.%s" $key $inner) }}{{ end -}}
    {{- end -}}
  {{- else if not (has $key $whole) -}}
    {{- $unknown = append $unknown $key -}}
  {{- end -}}
{{- end -}}
{{- join ", " $unknown -}}
{{- end -}}
