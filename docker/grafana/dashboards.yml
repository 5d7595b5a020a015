apiVersion: 1
providers:
  - name: busbar
    type: file
    options:
      path: /etc/grafana/dashboards
