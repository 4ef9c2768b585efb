{{/* "true" if the release has the admission policies of policies.yaml, and otherwise empty */}}
{{- define "hermod.hasPolicies" -}}
{{- $wanted := dig "policies" "auto" (.Values.guard | default dict) | toString -}}
{{- if eq $wanted "auto" -}}
  {{- /* The owner of a release without policies may lack the permission to create them. */ -}}
  {{- $earlier := lookup "v1" "ConfigMap" .Release.Namespace (include "hermod.name" .) -}}
  {{- $isWelcome := or (not $earlier) (dig "metadata" "annotations" "hermod/guarded" "" $earlier) -}}
  {{- if and $isWelcome (semverCompare ">=1.30.0-0" .Capabilities.KubeVersion.Version) }}true{{ end -}}
{{- else if eq $wanted "true" }}true{{ end -}}
{{- end -}}

{{- define "hermod.podChecksum" -}}
{{- include "hermod.pod" . | fromYaml | toJson | sha256sum -}}
{{- end -}}

{{/* Annotations from which the next upgrade learns whether it restarts the pods, and whether policies guard them */}}
{{- define "hermod.state" -}}
checksum/pod: {{ include "hermod.podChecksum" . | quote }}
{{- if include "hermod.hasPolicies" . }}
hermod/guarded: "true"
{{- end }}
{{- end -}}

{{/* Bytes in a size such as 1.5Gi, which Kubernetes returns as 1536Mi */}}
{{- define "hermod.bytes" -}}
{{- $unit := regexFind "[a-zA-Z]*$" (toString .) -}}
{{- $bytes := trimSuffix $unit (toString .) | float64 -}}
{{- range until (get (dict "K" 1 "M" 2 "G" 3 "T" 4 "P" 5 "E" 6) (trunc 1 $unit | upper) | int) -}}
  {{- $bytes = mulf $bytes (ternary 1024 1000 (hasSuffix "i" $unit)) -}}
{{- end -}}
{{- ceil $bytes | int64 -}}
{{- end -}}

{{/* Fails, before anything changes, if the upgrade could cost the cluster its majority or Kubernetes would refuse it. */}}
{{- define "hermod.refuseHarm" -}}
{{- $name := include "hermod.name" . -}}
{{- $kubectl := printf "kubectl -n %s" .Release.Namespace -}}
{{- $replicas := int .Values.replicas -}}
{{- $set := lookup "apps/v1" "StatefulSet" .Release.Namespace $name -}}

{{- if $set -}}
  {{- $size := (first $set.spec.volumeClaimTemplates).spec.resources.requests.storage -}}
  {{- $old := include "hermod.bytes" $size | int64 -}}
  {{- $new := include "hermod.bytes" .Values.storage.size | int64 -}}
  {{- if lt $new $old -}}
    {{- fail (printf "The volumes of %s have %s, and can't shrink to %v. Set storage.size=%s" $name $size .Values.storage.size $size) -}}
  {{- else if gt $new $old -}}
    {{- $steps := list -}}
    {{- range until (int $set.spec.replicas) -}}
      {{- $steps = append $steps (printf `%s patch pvc data-%s-%d -p '{"spec":{"resources":{"requests":{"storage":"%v"}}}}'` $kubectl $name . $.Values.storage.size) -}}
    {{- end -}}
    {{- $steps = append $steps (printf "%s delete statefulset %s --cascade=orphan" $kubectl $name) -}}
    {{- fail (printf "Kubernetes can't grow the volumes of %s through its StatefulSet. Run this command, which stops no pod, and then repeat the upgrade:\n\n  %s\n" $name (join " &&\n  " $steps)) -}}
  {{- end -}}
{{- end -}}

{{- /* The pods count, because they outlive a StatefulSet that is deleted to grow the volumes. */ -}}
{{- $pods := dict -}}
{{- $ready := dict -}}
{{- $leaving := list -}}
{{- $undrained := list -}}
{{- range (lookup "v1" "Pod" .Release.Namespace "").items -}}
  {{- $owner := dig "metadata" "labels" "app.kubernetes.io/instance" "" . -}}
  {{- if and (eq $owner $.Release.Name) (regexMatch (printf "^%s-[0-9]+$" (regexQuoteMeta $name)) .metadata.name) -}}
    {{- $pod := .metadata -}}
    {{- $_ := set $pods $pod.name true -}}
    {{- range .status.conditions -}}
      {{- if and (eq .type "Ready") (eq .status "True") (not $pod.deletionTimestamp) }}{{ $_ := set $ready $pod.name true }}{{ end -}}
    {{- end -}}
    {{- if ge (trimPrefix (printf "%s-" $name) $pod.name | atoi) $replicas -}}
      {{- $leaving = append $leaving $pod.name -}}
      {{- /* A drained node is not ready. A restart ends the drain, and leaves the annotation. */ -}}
      {{- $isDrained := and (eq (dig "annotations" "hermod/drained" "" $pod) "true") (not (hasKey $ready $pod.name)) -}}
      {{- if not (or $isDrained $pod.deletionTimestamp) }}{{ $undrained = append $undrained $pod.name }}{{ end -}}
    {{- end -}}
  {{- end -}}
{{- end -}}

{{- if and $replicas $undrained -}}
  {{- $steps := list -}}
  {{- range $undrained -}}
    {{- $steps = append $steps (include "hermod.command" (dict "root" $ "run" (printf "drain %s" .))) -}}
  {{- end -}}
  {{- $steps = append $steps (printf "%s annotate pod %s hermod/drained=true" $kubectl (join " " $undrained)) -}}
  {{- fail (printf "replicas=%d would stop nodes that are not drained: %s. Run this command, and repeat the upgrade when these pods are no longer ready:\n\n  %s\n" $replicas (join ", " $undrained) (join " &&\n  " $steps)) -}}
{{- end -}}

{{- $state := dig "metadata" "annotations" dict ($set | default (lookup "v1" "ConfigMap" .Release.Namespace $name)) -}}
{{- $restarts := and $pods $replicas (ne (get $state "checksum/pod") (include "hermod.podChecksum" .)) -}}
{{- $isGuarded := and (include "hermod.hasPolicies" .) (get $state "hermod/guarded") -}}
{{- if and $restarts (not $isGuarded) (not (.Values.guard).upgradeWhileMissing) -}}
  {{- if $leaving -}}
    {{- fail (printf "This upgrade would restart a pod while it removes %s. Lower replicas in an upgrade of its own" (join ", " $leaving)) -}}
  {{- end -}}
  {{- /* Kubernetes restarts the last pod first, and waits only for the pods behind the one that it stops. */ -}}
  {{- $missing := "" -}}
  {{- range until $replicas -}}
    {{- $pod := printf "%s-%d" $name . -}}
    {{- if not (hasKey $ready $pod) -}}
      {{- $missing = $pod -}}
    {{- else if $missing -}}
      {{- fail (printf "This upgrade would stop %s while %s is not ready, so the cluster could lose its majority. Repeat it when all pods are ready, or accept that with guard.upgradeWhileMissing=true" $pod $missing) -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- end -}}
