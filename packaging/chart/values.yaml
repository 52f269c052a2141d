image:
  # Required: where you have pushed the image of packaging/image.
  repository: ""
  # Empty: the chart's appVersion. Quote a tag that looks like a number.
  tag: ""
  pullPolicy: IfNotPresent
  # Names of Secrets.
  pullSecrets: []

# 1, 3, 5 or 7. New pods wait to be joined; remove a replica from the cluster before its pod.
replicas: 3

# RollingUpdate restarts the pods one by one, even while another pod is down. OnDelete leaves each restart to you.
updateStrategy: RollingUpdate

# Sections of palyrad.toml, such as {limits: {sessions: 30000}}. `palyrad config defaults` lists the keys.
config: {}

# Pods run without palyrad, for offline work on their volumes.
maintenance: false

storage:
  size: 10Gi
  # Empty: the default class.
  className: ""

# For nodes and operators outside of Kubernetes. With a domain each pod gets a LoadBalancer, and is advertised as POD.DOMAIN.
external:
  domain: ""
  # false leaves out the UDP port, for load balancers that cannot mix TCP and UDP. Nodes then use gRPC.
  quic: true
  annotations: {}

clusterDomain: cluster.local
# Listen on IPv6 too.
ipv6: false

resources:
  requests:
    cpu: 500m
    memory: 512Mi

# required: no two replicas share a machine. preferred: they may, as in a trial on one machine.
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

# For certificates, client secrets or a folder of backups.
extraEnv: []
extraVolumes: []
extraVolumeMounts: []
