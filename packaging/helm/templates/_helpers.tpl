{{/* The name of the nodes, and the start of all other names. As a subchart, it leaves the release's name to the application. */}}
{{- define "rushkv.fullname" -}}
{{- $default := ternary .Release.Name (printf "%s-%s" .Release.Name (lower .Chart.Name)) .Chart.IsRoot -}}
{{- $name := .Values.fullnameOverride | default $default -}}
{{- /* Kubernetes adds 11 characters to the name of a StatefulSet for a label. */ -}}
{{- if not (regexMatch "^[a-z]([-a-z0-9]{0,50}[a-z0-9])?$" $name) }}
  {{- fail (printf "the name %q must be a DNS label of at most 52 characters; set fullnameOverride" $name) }}
{{- end -}}
{{ $name }}
{{- end }}

{{/* The labels that select all pods of this cluster. The chart's name is its alias, so an application can have two clusters. */}}
{{- define "rushkv.instance" -}}
app.kubernetes.io/name: {{ .Chart.Name | quote }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{/* The labels that select the pods of one component. Takes a list of the root and the component. */}}
{{- define "rushkv.selector" -}}
{{ include "rushkv.instance" (first .) }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{/* The labels of an object, as JSON. Takes a list of the root, the component and further labels. The selector takes precedence. */}}
{{- define "rushkv.labels" -}}
{{- $root := first . }}
{{- $selector := include "rushkv.selector" (list $root (index . 1)) | fromYaml }}
{{- merge $selector (last .) $root.Values.commonLabels | toJson }}
{{- end }}

{{/* The metadata of a pod. Takes a list of the root and the component. */}}
{{- define "rushkv.podMetadata" -}}
{{- $values := (first .).Values -}}
labels: {{ include "rushkv.labels" (append . $values.podLabels) }}
{{- with $values.podAnnotations }}
annotations: {{ toJson . }}
{{- end }}
{{- end }}

{{/* The name of the headless Service, which leads to all nodes. A pod's name goes in front of it. */}}
{{- define "rushkv.domain" -}}
{{ include "rushkv.fullname" . }}-nodes.{{ .Release.Namespace }}.svc
{{- end }}

{{- define "rushkv.clusterSecret" -}}
{{ .Values.secrets.cluster | default (printf "%s-cluster" (include "rushkv.fullname" .)) }}
{{- end }}

{{- define "rushkv.clientsSecret" -}}
{{ .Values.secrets.clients | default (printf "%s-clients" (include "rushkv.fullname" .)) }}
{{- end }}

{{/* The Secret with the token of a user. Takes a list of the root and the user's name. */}}
{{- define "rushkv.userSecret" -}}
{{- $secret := include "rushkv.clientsSecret" (first .) }}
{{- range (first .).Values.users }}
  {{- if and (eq .name (last $)) .secret }}
    {{- $secret = .secret }}
  {{- end }}
{{- end }}
{{- $secret }}
{{- end }}

{{/* Empty if the pods use the default account of their namespace. */}}
{{- define "rushkv.serviceAccount" -}}
{{ .Values.serviceAccount.name | default (ternary (include "rushkv.fullname" .) "" (not (empty .Values.serviceAccount.create))) }}
{{- end }}

{{/* What all pods have in common. By default, it meets the pod security level "restricted". */}}
{{- define "rushkv.pod" -}}
automountServiceAccountToken: false
enableServiceLinks: false
{{- $security := .Values.podSecurityContext | default dict }}
{{- if .Values.platformAssignsIds }}
  {{- $security = omit $security "runAsUser" "runAsGroup" "fsGroup" }}
{{- end }}
{{- $pullSecrets := list }}
{{- range .Values.image.pullSecrets }}
  {{- $pullSecrets = append $pullSecrets (ternary (dict "name" .) . (kindIs "string" .)) }}
{{- end }}
{{- range $field, $value := dict
  "imagePullSecrets" $pullSecrets
  "nodeSelector" .Values.nodeSelector
  "priorityClassName" .Values.priorityClassName
  "securityContext" $security
  "serviceAccountName" (include "rushkv.serviceAccount" .)
  "tolerations" .Values.tolerations
}}
{{- /* The API server drops empty fields, which tools for GitOps would report as a difference. */}}
{{- if $value }}
{{ $field }}: {{ toJson $value }}
{{- end }}
{{- end }}
{{- end }}

{{/* A string or a list of strings in TOML. JSON has the same escapes, but leaves in control characters that TOML and YAML don't accept. */}}
{{- define "rushkv.toml" -}}
{{- $text := toJson . }}
{{- range untilStep 127 160 1 }}
  {{- $text = replace (printf "%c" .) (printf "\\u%04x" .) $text }}
{{- end }}
{{- $text }}
{{- end }}

{{/* What all containers have in common. */}}
{{- define "rushkv.container" -}}
{{- $repository := required "set image.repository to the image that you have built from the Dockerfile" .Values.image.repository -}}
{{- $image := printf "%s:%s" $repository (.Values.image.tag | default .Chart.AppVersion) -}}
image: {{ list $image .Values.image.digest | compact | join "@" | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy | quote }}
terminationMessagePolicy: FallbackToLogsOnError
{{- with .Values.securityContext }}
securityContext: {{ toJson . }}
{{- end }}
{{- end }}
