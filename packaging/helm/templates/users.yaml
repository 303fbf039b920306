{{- include "rushkv.cleanValues" . }}
{{- $name := include "rushkv.fullname" . }}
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
{{- $secrets := list }}
{{- range $users }}
  {{- $secrets = append $secrets (include "rushkv.userSecret" (list $ .name)) | uniq }}
{{- end }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-users
  namespace: {{ .Release.Namespace | quote }}
  labels: {{ include "rushkv.labels" (list . "users" dict) }}
data:
  users.toml: |
    [users]
    {{- range $users }}
    {{- $files := list }}
    {{- $secret := include "rushkv.userSecret" (list $ .name) }}
    {{- range ternary .tokenKeys (list (printf "%s.token" .name)) (hasKey . "tokenKeys") }}
      {{- $files = append $files (printf "/secrets/tokens/%s/%s" $secret .) }}
    {{- end }}
    [users.{{ toJson .name }}]
    allow = {{ include "rushkv.toml" .allow }}
    token_files = {{ toJson $files }}
    {{- end }}
    {{- with .Values.quotas }}
    [quotas]
    {{- range $prefix, $limit := . }}
    {{ include "rushkv.toml" $prefix }} = {{ toJson $limit }}
    {{- end }}
    {{- end }}
{{- /* Without nodes, the job could only fail. A restore brings its own users. */}}
{{- if and .Values.replicas (not .Values.backup.restore) }}
---
# A job can't be changed, so each revision has its own. It is no hook, because with --wait, Helm would start it only after the
# backups, which need their user. It has no time to live, because a tool for GitOps would create it again, and so run it again.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ trunc 48 $name }}-users-{{ list .Release.Revision .Chart.Version .Values | toJson | sha256sum | trunc 8 }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{ include "rushkv.labels" (list . "users" dict) }}
spec:
  backoffLimit: 2
  template:
    metadata:
      {{- include "rushkv.podMetadata" (list . "users") | nindent 6 }}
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
            {{- range $number, $secret := $secrets }}
            - {name: tokens-{{ $number }}, mountPath: {{ print "/secrets/tokens/" $secret | quote }}, readOnly: true}
            {{- end }}
      volumes:
        - name: users
          configMap: {name: {{ $name }}-users}
        - name: cluster
          secret: {secretName: {{ include "rushkv.clusterSecret" . | quote }}, defaultMode: 0440}
        {{- range $number, $secret := $secrets }}
        - name: tokens-{{ $number }}
          secret: {secretName: {{ $secret | quote }}, defaultMode: 0440}
        {{- end }}
{{- end }}
