# Scrapes the three local nodes of `runstate up`. Run `prometheus --config.file=ops/prometheus/prometheus.yml`.
# For a deployed cluster, replace the targets with the addresses of your nodes.

global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  # Alerts and dashboards identify a cluster by its job. Add one job per cluster, with a name that starts with `runstate`.
  - job_name: runstate
    static_configs:
      - targets: ["127.0.0.1:7070", "127.0.0.1:7071", "127.0.0.1:7072"]
    # For nodes that serve HTTPS with a certificate from a private CA:
    # scheme: https
    # tls_config:
    #   ca_file: /etc/prometheus/https-ca.pem
    # To label queues, quotas, pools and budgets by name, set `metrics_key_file` on the nodes and send that key:
    # authorization:
    #   credentials_file: /etc/prometheus/runstate.key
