{{- $users := .Values.users | default list }}
{{- $names := list }}
{{- range $users }}
  {{- $names = append $names .name }}
{{- end }}
{{- if and .Values.backup.url (not (has "backup" $names)) }}
  {{- $users = append $users (dict "name" "backup" "allow" (list "backup")) }}
{{- end }}
{{- if and .Values.serviceMonitor.enabled (not (has "prometheus" $names)) }}
  {{- $users = append $users (dict "name" "prometheus" "allow" (list "monitor")) }}
{{- end }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}-users
  labels: {{- include "rushkv.selector" (list . "users") | nindent 4 }}
data:
  users.toml: |
    [users]
    {{- range $users }}
    {{- $files := list }}
    {{- range ternary .tokenKeys (list (printf "%s.token" .name)) (hasKey . "tokenKeys") }}
      {{- $files = append $files (printf "/secrets/clients/%s" .) }}
    {{- end }}
    [users.{{ toJson .name }}]
    allow = {{ toJson .allow }}
    token_files = {{ toJson $files }}
    {{- end }}
{{- /* Without nodes, the job could only fail. A restore brings its own users. */}}
{{- if and .Values.replicas (not .Values.backup.restore) }}
---
# A job can't be changed, so each revision has its own. It is no hook, because with --wait, Helm would start it only after the
# backups, which need their user.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ trunc 48 .Release.Name }}-users-{{ list .Release.Revision .Chart.Version .Values | toJson | sha256sum | trunc 8 }}
  labels: {{- include "rushkv.selector" (list . "users") | nindent 4 }}
spec:
  backoffLimit: 2
  # Helm does not delete the job of a failed revision.
  ttlSecondsAfterFinished: 86400
  template:
    metadata:
      labels: {{- include "rushkv.selector" (list . "users") | nindent 8 }}
    spec:
      {{- include "rushkv.pod" . | nindent 6 }}
      restartPolicy: Never
      containers:
        - name: users
          {{- include "rushkv.container" . | nindent 10 }}
          command:
            - rushkvctl
            - user
            - apply
            - /users/users.toml
            - --server={{ include "rushkv.domain" . }}:8080
            - --secret-file=/secrets/cluster/cluster.secret
            # The nodes may still be starting.
            - --timeout=4m
            {{- if .Values.pruneUsers }}
            - --prune
            {{- end }}
          resources:
            requests: {cpu: 10m, memory: 32Mi}
            limits: {memory: 128Mi}
          volumeMounts:
            - {name: users, mountPath: /users, readOnly: true}
            - {name: cluster, mountPath: /secrets/cluster, readOnly: true}
            - {name: clients, mountPath: /secrets/clients, readOnly: true}
      volumes:
        - name: users
          configMap: {name: {{ .Release.Name }}-users}
        - name: cluster
          secret: {secretName: {{ include "rushkv.clusterSecret" . }}, defaultMode: 0440}
        - name: clients
          secret: {secretName: {{ include "rushkv.clientsSecret" . }}, defaultMode: 0440}
{{- end }}
