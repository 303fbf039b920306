{{- include "rushkv.cleanValues" . }}
{{- $name := include "rushkv.fullname" . }}
# Gives each pod a name. Nodes need each other to become ready, so it also lists those that are not. The client libraries skip these.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-nodes
  namespace: {{ .Release.Namespace | quote }}
  labels: {{ include "rushkv.labels" (list . "node" dict) }}
spec:
  clusterIP: None
  ipFamilyPolicy: PreferDualStack
  publishNotReadyAddresses: true
  selector: {{- include "rushkv.selector" (list . "node") | nindent 4 }}
  ports:
    - {name: api, port: 8080}
    - {name: metrics, port: 9180}
---
# Leads to a node that is ready, for HTTP and for other gRPC clients.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name | quote }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{ include "rushkv.labels" (list . "api" .Values.service.labels) }}
  {{- with .Values.service.annotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  ipFamilyPolicy: PreferDualStack
  selector: {{- include "rushkv.selector" (list . "node") | nindent 4 }}
  ports:
    - {name: api, port: 8080}
{{- if .Values.serviceMonitor.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $name | quote }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{ include "rushkv.labels" (list . "node" .Values.serviceMonitor.labels) }}
spec:
  selector:
    matchLabels: {{- include "rushkv.selector" (list . "node") | nindent 6 }}
  endpoints:
    - port: metrics
      scheme: https
      interval: 15s
      tlsConfig:
        serverName: {{ include "rushkv.domain" . }}
        ca:
          secret: {name: {{ include "rushkv.clientsSecret" . | quote }}, key: ca.pem}
      authorization:
        credentials: {name: {{ include "rushkv.userSecret" (list . "prometheus") | quote }}, key: prometheus.token}
      relabelings:
        # The alert rules expect a job per cluster whose name starts with rushkv, and instances that outlast a restart.
        - {targetLabel: job, replacement: rushkv-{{ .Release.Namespace }}-{{ $name }}}
        - {targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
{{- end }}
