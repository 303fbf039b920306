{{/* The labels that select the pods of one component. Takes a list of the root and the component. */}}
{{- define "rushkv.selector" -}}
app.kubernetes.io/name: rushkv
app.kubernetes.io/instance: {{ (first .).Release.Name }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{/* The name of the headless Service, which leads to all nodes. A pod's name goes in front of it. */}}
{{- define "rushkv.domain" -}}
{{ .Release.Name }}-nodes.{{ .Release.Namespace }}.svc
{{- end }}

{{- define "rushkv.clusterSecret" -}}
{{ .Values.secrets.cluster | default (printf "%s-cluster" .Release.Name) }}
{{- end }}

{{- define "rushkv.clientsSecret" -}}
{{ .Values.secrets.clients | default (printf "%s-clients" .Release.Name) }}
{{- end }}

{{/* What all pods have in common. It meets the pod security level "restricted". */}}
{{- define "rushkv.pod" -}}
automountServiceAccountToken: false
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
nodeSelector: {{ toJson .Values.nodeSelector }}
tolerations: {{ toJson .Values.tolerations }}
{{- end }}

{{/* What all containers have in common. */}}
{{- define "rushkv.container" -}}
{{- $repository := required "set image.repository to the image that you have built from the Dockerfile" .Values.image.repository -}}
image: {{ printf "%s:%s" $repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}
