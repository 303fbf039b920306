# docs/operations/kubernetes.md shows how to install this chart.
#
# A switch is true, on, yes or 1, or false, off, no or 0, with or without quotes. Put tags, labels and annotations in quotes if they look
# like numbers or switches, because YAML reads 1.10 as 1.1.

# For the condition of an application's chart that depends on this one. This chart does not read it. Helm needs it without quotes.
enabled: true

# The name of the StatefulSet, and the start of all other names, written NAME below. The default is the name of the release. As a
# subchart, it is RELEASE-rushkv, or RELEASE-ALIAS in lower case. Don't change it after the installation.
fullnameOverride: ""

# Build the image from the Dockerfile, and push it to a registry that your cluster can reach.
image:
  repository: ""
  # In quotes. The default is the version of the chart.
  tag: ""
  # Such as sha256:...
  digest: ""
  pullPolicy: IfNotPresent
  # The names of Secrets. The chart reads nothing from global.
  pullSecrets: []

# The number of nodes. New nodes join automatically.
#
# BEFORE YOU LOWER IT, remove the nodes with the highest numbers from the cluster, one at a time:
#     kubectl exec NAME-0 -- rushkvctl cluster leave NAME-4 --wait
# Otherwise, the keys that these nodes hold can't be read or written until you raise the number again.
replicas: 3

# Whether `helm install` and `rushkvctl cluster init` may create a cluster if all volumes are empty. A node reads it when it starts.
bootstrap: true

# The volume of each node. To grow the volumes later, edit their claims instead of this value. The chart never deletes a volume.
storage:
  # Such as 10Gi or 10GiB. As everywhere in Kubernetes, 10G is decimal.
  size: 10Gi
  # Empty for the default class, or "-" for volumes without a class.
  className: ""
  annotations: {}

# A node uses half of the memory limit for itself. The rest is for the page cache.
resources:
  requests: {cpu: 500m, memory: 1Gi}
  limits: {memory: 1Gi}

# Labels for all objects and pods.
commonLabels: {}

# For all pods: the nodes, the job for users, and backups.
podLabels: {}
podAnnotations: {}
nodeSelector: {}
tolerations: []
priorityClassName: ""
# Leaves out runAsUser, runAsGroup and fsGroup, for a platform that sets them, such as OpenShift.
platformAssignsIds: false
# Any ids work. The pods read their Secrets through fsGroup.
podSecurityContext:
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  runAsNonRoot: true
  seccompProfile: {type: RuntimeDefault}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
# The pods need no permission in Kubernetes. An account can give backups access to S3.
serviceAccount:
  create: false
  # The default is NAME if the chart creates the account, and otherwise the default account of the namespace.
  name: ""
  annotations: {}

# Only for the pods of the nodes.
affinity: {}
# Without a labelSelector, a constraint selects the nodes of this cluster.
topologySpreadConstraints:
  - {topologyKey: kubernetes.io/hostname, maxSkew: 1, whenUnsatisfiable: DoNotSchedule, nodeTaintsPolicy: Honor}
  - {topologyKey: topology.kubernetes.io/zone, maxSkew: 1, whenUnsatisfiable: ScheduleAnyway, nodeTaintsPolicy: Honor}
# A pod waits up to 110 s until the cluster can do without it, and a clean stop takes up to 50 s.
terminationGracePeriodSeconds: 160
# Further variables in the form of Kubernetes, for those that need valueFrom. They replace variables of the same name.
extraEnv: []
initContainers: []
extraContainers: []
extraVolumes: []
extraVolumeMounts: []

# Lets a drain of hosts stop only one node at a time.
podDisruptionBudget:
  enabled: true

# The Service NAME, which leads to a node that is ready. For clients outside Kubernetes, add their name for it to RUSHKV__TLS__NAMES.
service:
  type: ClusterIP
  labels: {}
  annotations: {}

# The DNS domain of Kubernetes, for the names in the certificates.
clusterDomain: cluster.local

# Limits who can connect to the nodes, besides the pods of this chart. Both lists have the form of "from" in a NetworkPolicy.
networkPolicy:
  enabled: false
  # For the API. The default is all pods of the namespace.
  clients: [{podSelector: {}}]
  # For the metrics. Add Prometheus here.
  metrics: []

# Variables for the nodes. See docs/reference/configuration.md. RUSHKV__TLS__NAMES adds to the names of the
# Services. Those that start with RUSHKV__CLUSTER__ matter only for a new cluster; later, use rushkvctl cluster set.
env: {}

# Existing Secrets. The script create-secrets makes them with these default names.
secrets:
  # NAME-cluster, with the key cluster.secret.
  cluster: ""
  # NAME-clients, with the key USER.token for each user. Backups also need backup.url, and the ServiceMonitor needs ca.pem.
  clients: ""
  # NAME-backup-key, with the key backup.key.
  backupKey: ""

# A job gives these users exactly these rules and tokens, after each installation and upgrade. A user's token is in the key
# USER.token of the Secret for clients. The optional fields secret and tokenKeys name another Secret and other keys instead. The
# Secret of the user backup also needs the key backup.url.
users:
  - name: app
    allow: ["read,write *"]
# The limit of each prefix, such as {"app/*": 10GiB}.
quotas: {}
# Whether the job removes all other users and, unless `quotas` is empty, all other quotas.
pruneUsers: false

# Continuous backups by the user "backup". See docs/operations/backup.md.
backup:
  # s3://BUCKET/PREFIX, or /backup with a claim. If empty, there are no backups.
  url: ""
  keep: 7d
  # An existing Secret with the variables for S3, such as AWS_ACCESS_KEY_ID.
  envSecret: ""
  # An existing PersistentVolumeClaim, which is mounted at /backup.
  claim: ""
  # For a restore: the new cluster stays closed, and the pod for backups waits for your commands.
  restore: false

# Lets the Prometheus Operator collect metrics, as the user "prometheus".
serviceMonitor:
  enabled: false
  labels: {}
