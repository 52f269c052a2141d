# If true, an unknown key or an unquoted numeric image.tag is refused. Otherwise Helm's notes warn about it.
strict: false

image:
  # Required: the repository that you pushed the image to. packaging/image builds the image.
  repository: ""
  # Default: the chart's appVersion. Quote a tag that looks like a number.
  tag: ""
  pullPolicy: IfNotPresent
  # Names of image pull Secrets.
  pullSecrets: []

# 1, 3, 5 or 7. A new pod waits for `palyra-pod join`. Before scaling down, remove the replica from the cluster.
replicas: 3

# RollingUpdate restarts the pods one by one, even while another pod is down. With OnDelete, you restart each pod.
updateStrategy: RollingUpdate

# Sections of palyrad.toml, such as {limits: {sessions: 30000}}. `palyrad config defaults` lists the keys.
config: {}

# If true, the pods run without palyrad, for offline work on their volumes.
maintenance: false

storage:
  size: 10Gi
  # Default: the cluster's default StorageClass.
  className: ""

# Access for nodes and operators outside Kubernetes. If domain is set, each pod gets a LoadBalancer Service and is
# advertised as POD.DOMAIN.
external:
  domain: ""
  # Set to false to omit the UDP port, for load balancers that cannot mix TCP and UDP. Nodes then use gRPC.
  quic: true
  annotations: {}

# One port for nodes, operators, enrolment and HTTPS. If host is set, one Service leads to all ready replicas, and they
# advertise it as HOST:PORT.
public:
  host: ""
  port: 443
  # ClusterIP suits a gateway that passes TCP through.
  type: LoadBalancer
  annotations: {}
  # Addresses or networks of load balancers that send the PROXY protocol, such as [10.0.0.0/24].
  proxyProtocolFrom: []

clusterDomain: cluster.local
# Listen on IPv6 too.
ipv6: false

resources:
  requests:
    cpu: 500m
    memory: 512Mi

# required: each replica runs on a different Kubernetes node. preferred: replicas may share one, as in a test cluster.
antiAffinity: required
nodeSelector: {}
tolerations: []
priorityClassName: ""
podAnnotations: {}
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 7440
  runAsGroup: 7440
  fsGroup: 7440
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault

# Use these to add certificates, client secrets or a backup directory.
extraEnv: []
extraVolumes: []
extraVolumeMounts: []
