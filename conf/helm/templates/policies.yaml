{{- /*
The controller of a StatefulSet ignores the disruption budget, and with `Parallel` it stops a pod while another is
missing. These policies refuse its request. The controller repeats the request, so the upgrade continues by itself.
People and other controllers can still delete pods.
*/ -}}
{{- if include "hermod.hasPolicies" . }}
{{- $name := include "hermod.name" . }}
{{- range $kind := list "StatefulSet" "Pod" }}
{{- $isSet := eq $kind "StatefulSet" }}
{{- $policy := printf "%s.%s.%s" $name $.Release.Namespace (lower $kind) }}
{{- if or $isSet (int $.Values.replicas) }}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ $policy }}
  labels: {{- include "hermod.labels" $ | nindent 4 }}
  {{- if $isSet }}
  # After the last binding with a StatefulSet as its parameter is deleted, kube-apiserver (at least 1.34) gives later
  # policies outdated StatefulSets until it restarts. So this policy stays. Without the annotation, it has no effect.
  annotations: {helm.sh/resource-policy: keep}
  {{- end }}
spec:
  paramKind: {apiVersion: {{ ternary "apps/v1" "v1" $isSet }}, kind: {{ $kind }}}
  # A policy that can't be evaluated must not keep anybody from deleting pods.
  failurePolicy: Ignore
  matchConstraints:
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], operations: [DELETE], resources: [pods]}
    namespaceSelector:
      matchLabels: {kubernetes.io/metadata.name: {{ quote $.Release.Namespace }}}
    objectSelector:
      matchLabels: {{- include "hermod.selector" $ | nindent 8 }}
  matchConditions:
    - name: controller
      expression: request.userInfo.username == 'system:serviceaccount:kube-system:statefulset-controller'
    # kube-apiserver asks again before it removes a pod that it has just marked. A refusal would leave that pod forever.
    - name: is-not-stopping
      expression: "!has(oldObject.metadata.deletionTimestamp)"
    # The controller deletes a pod that has terminated in order to recreate it.
    - name: has-not-ended
      expression: "!(oldObject.status.phase in ['Failed', 'Succeeded'])"
    {{- if $isSet }}
    - name: guarded
      expression: >-
        params.metadata.?annotations['hermod/guarded'].orValue('') == 'true' && params.spec.replicas > 0 &&
        oldObject.metadata.ownerReferences.exists(owner, owner.uid == params.metadata.uid)
    {{- end }}
  variables:
    - name: isReady
      expression: oldObject.status.?conditions.orValue([]).exists(it, it.type == 'Ready' && it.status == 'True')
    {{- if $isSet }}
    - name: isDrained
      expression: "!variables.isReady && oldObject.metadata.?annotations['hermod/drained'].orValue('') == 'true'"
    - name: isLeaving
      expression: int(oldObject.metadata.name.substring({{ add1 (len $name) }})) >= params.spec.replicas
  validations:
    - expression: "!variables.isLeaving || variables.isDrained"
      messageExpression: >-
        oldObject.metadata.name + ' stays until its node is drained and the pod has the annotation hermod/drained=true'
    # The parameter comes from a cache, which may not show yet why the controller deletes the pod.
    - expression: variables.isLeaving || oldObject.metadata.labels['controller-revision-hash'] != params.status.updateRevision
      messageExpression: "oldObject.metadata.name + ' waits a moment for the new state of the StatefulSet'"
    # A pod that is not ready may be replaced, so that an upgrade can fix a broken one.
    - expression: >-
        variables.isLeaving || !variables.isReady ||
        params.status.replicas == params.spec.replicas && params.status.?readyReplicas.orValue(0) == params.spec.replicas
      messageExpression: "'the upgrade of ' + oldObject.metadata.name + ' waits until all other pods are ready'"
    {{- else }}
  validations:
    # The StatefulSet counts a pod as ready for some seconds after it was told to stop.
    - expression: "!variables.isReady || params.metadata.name == oldObject.metadata.name || !has(params.metadata.deletionTimestamp)"
      messageExpression: "oldObject.metadata.name + ' waits while ' + params.metadata.name + ' stops'"
    {{- end }}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ $policy }}
  labels: {{- include "hermod.labels" $ | nindent 4 }}
  {{- if $isSet }}
  annotations: {helm.sh/resource-policy: keep}
  {{- end }}
spec:
  policyName: {{ $policy }}
  validationActions: [Deny]
  paramRef:
    namespace: {{ quote $.Release.Namespace }}
    parameterNotFoundAction: Allow
    {{- if $isSet }}
    name: {{ $name }}
    {{- else }}
    selector:
      matchLabels: {{- include "hermod.selector" $ | nindent 8 }}
    {{- end }}
{{- end }}
{{- end }}
{{- end }}
