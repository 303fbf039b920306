# docs/operations/kubernetes.md shows how to install this chart.

# Build the image from the Dockerfile, and push it to a registry that your cluster can reach.
image:
  repository: ""
  # In quotes. The default is the version of the chart.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# The number of nodes. New nodes join automatically.
#
# BEFORE YOU LOWER IT, remove the nodes with the highest numbers from the cluster, one at a time:
#     kubectl exec RELEASE-0 -- rushkvctl cluster leave RELEASE-4 --wait
# Otherwise, the keys that these nodes hold can't be read or written until you raise the number again.
replicas: 3

# Whether the nodes may create a cluster if all of their volumes are empty. Set it to false after the installation. A node reads it
# when it starts.
bootstrap: true

# The volume of each node. To grow the volumes later, edit their claims instead of this value. The chart never deletes a volume.
storage:
  size: 10Gi
  className: ""

# A node uses half of the memory limit for itself. The rest is for the page cache.
resources:
  requests: {cpu: 500m, memory: 1Gi}
  limits: {memory: 1Gi}

nodeSelector: {}
tolerations: []

# Variables for the nodes, with their values in quotes. See docs/reference/configuration.md. RUSHKV__TLS__NAMES adds to the names of the
# Services. Those that start with RUSHKV__CLUSTER__ matter only for a new cluster; later, use rushkvctl cluster set.
env: {}

# Existing Secrets. The script create-secrets makes them with these default names.
secrets:
  # RELEASE-cluster, with the key cluster.secret.
  cluster: ""
  # RELEASE-clients, with the key NAME.token for each user. Backups also need backup.url, and the ServiceMonitor needs ca.pem.
  clients: ""
  # RELEASE-backup-key, with the key backup.key.
  backupKey: ""

# A job gives these users exactly these rules and tokens, after each installation and upgrade. A user's token is in the key
# NAME.token of the Secret for clients. The optional list tokenKeys names other keys instead.
users:
  - name: app
    allow: ["read,write *"]
# Whether the job removes all other users.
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
