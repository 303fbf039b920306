{{- include "rushkv.cleanValues" . }}
{{- if .Values.networkPolicy.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "rushkv.fullname" . | quote }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{ include "rushkv.labels" (list . "node" dict) }}
spec:
  podSelector:
    matchLabels: {{- include "rushkv.selector" (list . "node") | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    # The other nodes, the jobs, and backups.
    - ports: [{port: 8080, protocol: TCP}]
      from:
        - podSelector:
            matchLabels: {{- include "rushkv.instance" . | nindent 14 }}
    {{- range $port, $peers := dict "8080" .Values.networkPolicy.clients "9180" .Values.networkPolicy.metrics }}
    {{- /* A rule with an empty list would admit everyone. */}}
    {{- if $peers }}
    - ports: [{port: {{ $port }}, protocol: TCP}]
      from: {{ toJson $peers }}
    {{- end }}
    {{- end }}
{{- end }}
