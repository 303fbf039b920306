{{- include "rushkv.cleanValues" . }}
{{- $name := include "rushkv.fullname" . }}
{{- $service := printf "%s.%s" $name .Release.Namespace }}
{{- $domain := include "rushkv.domain" . }}
{{- $peers := list }}
{{- range until (int .Values.replicas) }}
  {{- $peers = append $peers (printf "%s-%d.%s" $name . $domain) }}
{{- end }}
{{- $ownEnv := .Values.env | default dict }}
{{- $env := mergeOverwrite (dict
  "RUSHKV__ADDR" "[::]:8080"
  "RUSHKV__ADVERTISE_ADDR" (printf "$(POD_NAME).%s:8080" $domain)
  "RUSHKV__CLUSTER__NAME" $name
  "RUSHKV__CLUSTER__REPLACE_EMPTY_DISKS" "on"
  "RUSHKV__DATA_DIR" "/data"
  "RUSHKV__MEMORY" "50%"
  "RUSHKV__METRICS__ADDR" "[::]:9180"
  "RUSHKV__SECURITY__SECRET_FILE" "/secrets/cluster/cluster.secret"
  "RUSHKV__ZONE" "$(POD_ZONE)"
) $ownEnv }}
{{- $names := list $name $service (printf "%s.svc" $service) (printf "%s.svc.%s" $service .Values.clusterDomain) $domain }}
{{- $names = append $names (printf "$(POD_NAME).%s.%s" $domain .Values.clusterDomain) }}
{{- $_ := set $env "RUSHKV__TLS__NAMES" (append $names $ownEnv.RUSHKV__TLS__NAMES | compact | join ",") }}
{{- /* Kubernetes 1.35 and newer copy the label for the zone from the host. Without it, the zone is empty. */}}
{{- $variables := dict }}
{{- range $variable, $field := dict "POD_NAME" "metadata.name" "POD_ZONE" "metadata.labels['topology.kubernetes.io/zone']" }}
  {{- $_ := set $variables $variable (dict "name" $variable "valueFrom" (dict "fieldRef" (dict "fieldPath" $field))) }}
{{- end }}
{{- /* A server-side apply refuses a name that occurs twice, so the last one wins. A variable can only refer to earlier ones. */}}
{{- $order := keys $env | sortAlpha }}
{{- range $variable, $value := $env }}
  {{- $_ := set $variables $variable (dict "name" $variable "value" $value) }}
{{- end }}
{{- range .Values.extraEnv }}
  {{- $_ := set $variables .name . }}
  {{- $order = append (without $order .name) .name }}
{{- end }}
{{- $order = concat (list "POD_NAME" "POD_ZONE") $order | uniq }}
# These settings matter only when a node starts. They are not in the pod template, so that scaling restarts no pod.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-peers
  namespace: {{ .Release.Namespace | quote }}
  labels: {{ include "rushkv.labels" (list . "node" dict) }}
data:
  # A cluster is created only on request, and only if all of these pods run with an empty volume.
  RUSHKV__PEERS: {{ join "," $peers | quote }}
  RUSHKV__BOOTSTRAP: {{ and (or .Values.bootstrap .Values.backup.restore) (not (empty $peers)) | quote }}
  RUSHKV__CLUSTER__AWAIT_RESTORE: {{ .Values.backup.restore | quote }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name | quote }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{ include "rushkv.labels" (list . "node" dict) }}
spec:
  # Before you lower this number, remove the last nodes with rushkvctl cluster leave.
  replicas: {{ .Values.replicas }}
  serviceName: {{ $name }}-nodes
  # No node is ready until a majority runs.
  podManagementPolicy: Parallel
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Retain, whenScaled: Retain}
  selector:
    matchLabels: {{- include "rushkv.selector" (list . "node") | nindent 6 }}
  template:
    metadata:
      {{- include "rushkv.podMetadata" (list . "node") | nindent 6 }}
    spec:
      {{- include "rushkv.pod" . | nindent 6 }}
      terminationGracePeriodSeconds: {{ .Values.terminationGracePeriodSeconds }}
      {{- with .Values.affinity }}
      affinity: {{ toJson . }}
      {{- end }}
      topologySpreadConstraints:
        {{- $own := dict "labelSelector" (dict "matchLabels" (include "rushkv.selector" (list . "node") | fromYaml)) }}
        {{- range .Values.topologySpreadConstraints }}
        - {{ ternary . (merge (dict) . $own) (hasKey . "labelSelector") | toJson }}
        {{- end }}
      {{- with .Values.initContainers }}
      initContainers: {{ toJson . }}
      {{- end }}
      containers:
        - name: rushkv
          {{- include "rushkv.container" . | nindent 10 }}
          command: [rushkv]
          envFrom:
            - configMapRef: {name: {{ $name }}-peers}
          env:
            {{- range $order }}
            - {{ get $variables . | toJson }}
            {{- end }}
          ports:
            - {name: api, containerPort: 8080}
            - {name: metrics, containerPort: 9180}
          resources: {{ toJson .Values.resources }}
          # The port opens after the recovery of the data directory, which may take 30 minutes.
          startupProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 2
            failureThreshold: 900
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 10
            timeoutSeconds: 10
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 2
          lifecycle:
            preStop:
              exec:
                command:
                  - sh
                  - -c
                  - |
                    # A node that is no member, or one of less than three, has no majority to protect.
                    [ "$(rushkvctl node list -o plain | wc -l)" -ge 3 ] || exit 0
                    # The previous node is ready before its replicas have caught up.
                    timeout 100 sh -c 'until rushkvctl cluster restart-check "$POD_NAME"; do sleep 1; done'
                    # Let the Service stop sending new connections here.
                    sleep 3
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: cluster, mountPath: /secrets/cluster, readOnly: true}
            {{- range .Values.extraVolumeMounts }}
            - {{ toJson . }}
            {{- end }}
        {{- range .Values.extraContainers }}
        - {{ toJson . }}
        {{- end }}
      volumes:
        - name: cluster
          secret: {secretName: {{ include "rushkv.clusterSecret" . | quote }}, defaultMode: 0440}
        {{- range .Values.extraVolumes }}
        - {{ toJson . }}
        {{- end }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
        {{- with .Values.storage.annotations }}
        annotations: {{ toJson . }}
        {{- end }}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: {{ required "set storage.size, such as 10Gi" .Values.storage.size | quote }}}}
        {{- with .Values.storage.className }}
        storageClassName: {{ ternary "" . (eq . "-") | quote }}
        {{- end }}
{{- if .Values.podDisruptionBudget.enabled }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name | quote }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{ include "rushkv.labels" (list . "node" dict) }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "rushkv.selector" (list . "node") | nindent 6 }}
{{- end }}
