# Scrapes the three replicas of ./cluster/up:  prometheus --config.file cluster/monitoring/prometheus.yml
global:
  scrape_interval: 15s
  evaluation_interval: 15s
rule_files: [alerts.yml]
scrape_configs:
  - job_name: palyra
    static_configs:
      - targets: ["127.0.0.1:7445", "127.0.0.1:7455", "127.0.0.1:7465"]
