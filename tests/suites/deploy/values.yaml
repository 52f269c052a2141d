# The branches of the chart that its defaults leave out.
replicas: 5
ipv6: true
antiAffinity: preferred
external: {domain: example.org}
public: {host: fleet.example.org, proxyProtocolFrom: [10.0.0.0/24, "fd00::/64"]}
storage: {className: fast}
extraEnv: [{name: TOKIO_WORKER_THREADS, value: "4"}]
extraVolumes: [{name: tls, secret: {secretName: tls}}]
extraVolumeMounts: [{name: tls, mountPath: /etc/palyra}]
