{{- if (.Values.backup).schedule }}
{{- $name := include "hermod.name" . }}
{{- $ports := include "hermod.ports" . | fromYaml }}
{{- $hasAuthority := and (eq $ports.scheme "https") (.Values.tls).secret }}
apiVersion: batch/v1
kind: CronJob
metadata:
  # The name of a CronJob has at most 52 characters.
  name: {{ $name | trunc 45 | trimSuffix "-" }}-backup
  labels: {{- include "hermod.labels" . | nindent 4 }}
spec:
  schedule: {{ quote .Values.backup.schedule }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 3
      # A job that hangs, for example without its volume, would prevent all later ones.
      activeDeadlineSeconds: 21600
      template:
        metadata:
          # With the labels of the nodes, the services and the disruption budget would count this pod.
          labels:
            app.kubernetes.io/name: {{ .Chart.Name }}-backup
            app.kubernetes.io/instance: {{ .Release.Name }}
        spec:
          {{- include "hermod.podSettings" . | nindent 10 }}
          restartPolicy: Never
          containers:
            - name: backup
              {{- include "hermod.containerSettings" . | nindent 14 }}
              workingDir: /backups
              env:
                - {name: API, value: "{{ $ports.scheme }}://{{ $name }}-http:{{ $ports.http }}"}
                {{- if $hasAuthority }}
                - {name: SSL_CERT_FILE, value: /run/secrets/hermod-tls/ca.crt}
                {{- end }}
              command:
                - sh
                - -ec
                - |
                  now=$(date -u +%Y%m%dT%H%M%SZ)
                  hermod backup create "{{ $name }}-$now.backup" --api "$API" --token-file /run/secrets/hermod-token/token
                  ls -r {{ $name }}-????????T??????Z.backup | tail -n +{{ .Values.backup.keep | default 14 | add1 }} | xargs -r rm -v
              resources:
                requests: {cpu: 100m, memory: 128Mi}
              volumeMounts:
                - {name: backups, mountPath: /backups}
                - {name: token, mountPath: /run/secrets/hermod-token, readOnly: true}
                {{- if $hasAuthority }}
                - {name: tls, mountPath: /run/secrets/hermod-tls, readOnly: true}
                {{- end }}
          volumes:
            - name: backups
              persistentVolumeClaim:
                claimName: {{ required "backup.schedule needs backup.claim, the PersistentVolumeClaim for the files" .Values.backup.claim | quote }}
            - name: token
              secret:
                secretName: {{ required "backup.schedule needs backup.tokenSecret, a Secret with a token of the role administer" .Values.backup.tokenSecret | quote }}
                defaultMode: 0440
            {{- if $hasAuthority }}
            - name: tls
              secret: {secretName: {{ quote .Values.tls.secret }}, items: [{key: ca.crt, path: ca.crt}]}
            {{- end }}
{{- end }}
