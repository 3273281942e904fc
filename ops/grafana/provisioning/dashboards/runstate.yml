# Install in /etc/grafana/provisioning/dashboards/. Copy the dashboard JSON files to the path below.
apiVersion: 1
providers:
  - name: runstate
    folder: Runstate
    type: file
    options:
      path: /etc/grafana/dashboards/runstate
