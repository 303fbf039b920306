{{- include "rushkv.cleanValues" . }}
{{- $name := include "rushkv.fullname" . }}
{{- with .Values.backup }}
{{- if or .url .restore }}
{{- if not (or (hasPrefix "s3://" .url) (and .claim (regexMatch "^/backup(/|$)" .url))) }}
  {{- fail (printf "backup.url is %q; use s3://BUCKET/PREFIX, or /backup together with backup.claim" .url) }}
{{- end }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}-backup
  namespace: {{ $.Release.Namespace | quote }}
  labels: {{ include "rushkv.labels" (list $ "backup" dict) }}
spec:
  replicas: 1
  # The claim may allow only one pod.
  strategy: {type: Recreate}
  selector:
    matchLabels: {{- include "rushkv.selector" (list $ "backup") | nindent 6 }}
  template:
    metadata:
      {{- include "rushkv.podMetadata" (list $ "backup") | nindent 6 }}
    spec:
      {{- include "rushkv.pod" $ | nindent 6 }}
      containers:
        - name: backup
          {{- include "rushkv.container" $ | nindent 10 }}
          {{- if .restore }}
          # The pod only provides the target, the key and the secret for the commands of a restore.
          command: [sh, -c, "trap 'exit 0' TERM; while sleep 1; do :; done"]
          env:
            - {name: RUSHKV_SERVER, value: "{{ include "rushkv.domain" $ }}:8080"}
          {{- else }}
          command: [rushkvctl, backup, run, {{ .url | quote }}, {{ print "--keep=" .keep | quote }}]
          env:
            - name: RUSHKV_URL
              valueFrom:
                secretKeyRef: {name: {{ include "rushkv.userSecret" (list $ "backup") | quote }}, key: backup.url}
          {{- end }}
            - {name: RUSHKV_BACKUP_KEY_FILE, value: /secrets/backup/backup.key}
          {{- with .envSecret }}
          envFrom:
            - secretRef: {name: {{ . | quote }}}
          {{- end }}
          resources:
            requests: {cpu: 100m, memory: 128Mi}
            limits: {memory: 512Mi}
          volumeMounts:
            - {name: key, mountPath: /secrets/backup, readOnly: true}
            {{- if .restore }}
            - {name: cluster, mountPath: /secrets/cluster, readOnly: true}
            {{- end }}
            {{- if .claim }}
            - {name: target, mountPath: /backup}
            {{- end }}
      volumes:
        - name: key
          secret:
            secretName: {{ $.Values.secrets.backupKey | default (printf "%s-backup-key" $name) | quote }}
            defaultMode: 0440
        {{- if .restore }}
        - name: cluster
          secret: {secretName: {{ include "rushkv.clusterSecret" $ | quote }}, defaultMode: 0440}
        {{- end }}
        {{- with .claim }}
        - name: target
          persistentVolumeClaim: {claimName: {{ . | quote }}}
        {{- end }}
{{- end }}
{{- end }}
