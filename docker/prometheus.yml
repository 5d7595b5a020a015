# Scrapes the three nodes of compose.yaml. For another cluster, list each node's listen.http_address, and give each
# cluster its own job.
global:
  scrape_interval: 5s
  evaluation_interval: 5s

rule_files:
  - alerts.yml

scrape_configs:
  - job_name: busbar
    static_configs:
      - targets: ["node1:7600", "node2:7601", "node3:7602"]
