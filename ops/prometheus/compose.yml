# The equivalent of prometheus.yml for the containers in ops/compose.yaml.

global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  - job_name: runstate
    static_configs:
      - targets: ["n1:7070", "n2:7070", "n3:7070"]
