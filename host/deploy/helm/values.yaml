image:
  # Required. No image is published: build host/deploy/Containerfile and push it to your registry.
  repository: ""
  # Defaults to the chart's appVersion.
  tag: ""
  pullSecrets: []

# An existing Secret, mounted as the secrets directory. Its keys:
#   admin.token      bearer token of the admin API
#   credentials.key  encrypts credentials and the seeds of runs; no flow runs without it
#   database.url     only with sharedDatabase
#   objects.access_key_id, objects.secret_access_key  only with objects.location
#   NAME             any secret that a route or destination refers to
secretName: forebay

# Use the database server at `database.url` instead of SQLite. Required for more than one replica.
sharedDatabase: false
replicas: 1

# Where large response bodies and checkpoints are kept, instead of each pod's own volume. More than one replica needs
# either a bucket or a claim.
objects:
  # s3://BUCKET[/PREFIX][?region=REGION][&endpoint=URL], with an endpoint for other stores than Amazon S3. The access
  # key is read from the Secret, unless the location has the parameter credentials=role.
  location: ""
  # An existing ReadWriteMany PersistentVolumeClaim.
  claimName: ""

# Contents of forebay.toml. The chart sets the listeners, the token, the database and the shutdown timeout.
config: ""
shutdownTimeoutSeconds: 25

intake:
  serviceType: ClusterIP
  port: 8080
  annotations: {}
  # A kubernetes.io/tls Secret. Renewals need no restart.
  tlsSecretName: ""

admin:
  serviceType: ClusterIP
  port: 8081
  annotations: {}
  tlsSecretName: ""

# Exposes intake, and never the admin API, if `host` is set.
ingress:
  host: ""
  className: ""
  annotations: {}
  tlsSecretName: ""

# When a pod receives traffic:
#   intake  while it listens for webhooks, so that a fault in processing does not stop them from being stored
#   readyz  only while /readyz succeeds, which also halts a rollout that breaks processing
readiness: intake

# One volume per pod. SQLite needs block storage, not NFS.
storage:
  size: 10Gi
  className: ""

resources:
  requests:
    cpu: 250m
    memory: 1Gi

podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault

podAnnotations: {}
nodeSelector: {}
tolerations: []
affinity: {}
extraEnv: []
extraVolumes: []
extraVolumeMounts: []
