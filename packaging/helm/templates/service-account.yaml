{{- include "rushkv.cleanValues" . }}
{{- if .Values.serviceAccount.create }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "rushkv.serviceAccount" . | quote }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{ include "rushkv.labels" (list . "node" dict) }}
  {{- with .Values.serviceAccount.annotations }}
  annotations: {{ toJson . }}
  {{- end }}
{{- end }}
