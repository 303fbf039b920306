# Gives each pod a name. Nodes need each other to become ready, so it also lists those that are not. The client libraries skip these.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-nodes
  labels: {{- include "rushkv.selector" (list . "node") | nindent 4 }}
spec:
  clusterIP: None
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
  name: {{ .Release.Name }}
  labels: {{- include "rushkv.selector" (list . "api") | nindent 4 }}
spec:
  selector: {{- include "rushkv.selector" (list . "node") | nindent 4 }}
  ports:
    - {name: api, port: 8080}
{{- if .Values.serviceMonitor.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ .Release.Name }}
  labels: {{- merge (include "rushkv.selector" (list . "node") | fromYaml) .Values.serviceMonitor.labels | toYaml | nindent 4 }}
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
          secret: {name: {{ include "rushkv.clientsSecret" . }}, key: ca.pem}
      authorization:
        credentials: {name: {{ include "rushkv.clientsSecret" . }}, key: prometheus.token}
      relabelings:
        # The alert rules expect a job per cluster whose name starts with rushkv, and instances that outlast a restart.
        - {targetLabel: job, replacement: rushkv-{{ .Release.Namespace }}-{{ .Release.Name }}}
        - {targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
{{- end }}
