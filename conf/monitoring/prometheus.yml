# Example that scrapes three nodes and loads alerts.yml. /metrics needs no API token, even if apiServerConfig.token is
# set. By default, the HTTP port accepts only local connections, so set apiServerConfig.host on each node to an address
# that Prometheus can reach, such as 0.0.0.0.
scrape_configs:
  - job_name: hermod
    scrape_interval: 15s
    static_configs:
      - targets: ["10.0.0.1:8091", "10.0.0.2:8091", "10.0.0.3:8091"]

rule_files:
  - alerts.yml
