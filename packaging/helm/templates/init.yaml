{{- include "rushkv.cleanValues" . }}
{{- /*
Only `helm install` creates a cluster. Argo CD renders each sync as an installation, too, but its `lookup` finds nothing, not
even an empty list. A cluster that awaits a restore needs no job.
*/}}
{{- $isInstall := and .Release.IsInstall (lookup "v1" "ConfigMap" .Release.Namespace "") }}
{{- if and $isInstall .Values.bootstrap .Values.replicas (not .Values.backup.restore) }}
{{- $name := include "rushkv.fullname" . }}
# It is no hook, because with --wait, Helm would start it only once the nodes are ready.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-init
  namespace: {{ .Release.Namespace | quote }}
  labels: {{ include "rushkv.labels" (list . "init" dict) }}
spec:
  backoffLimit: 2
  template:
    metadata:
      {{- include "rushkv.podMetadata" (list . "init") | nindent 6 }}
    spec:
      {{- include "rushkv.pod" . | nindent 6 }}
      restartPolicy: Never
      containers:
        - name: init
          {{- include "rushkv.container" . | nindent 10 }}
          command:
            - sh
            - -c
            - |
              # A rollback to the first revision creates this job again.
              if [ "$(date +%s)" -gt {{ now | dateModify "1h" | unixEpoch }} ]; then
                echo "the installation is more than an hour old, so this job creates no cluster"
                exit 0
              fi
              exec rushkvctl cluster init --timeout=4m --secret-file=/secrets/cluster/cluster.secret \
                --server={{ $name }}-0.{{ include "rushkv.domain" . }}:8080
          resources:
            requests: {cpu: 10m, memory: 32Mi}
            limits: {memory: 128Mi}
          volumeMounts:
            - {name: cluster, mountPath: /secrets/cluster, readOnly: true}
      volumes:
        - name: cluster
          secret: {secretName: {{ include "rushkv.clusterSecret" . | quote }}, defaultMode: 0440}
{{- end }}
