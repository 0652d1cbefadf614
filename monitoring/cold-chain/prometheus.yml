# prometheus --config.file=monitoring/cold-chain/prometheus.yml
# Scrapes the latest values of the collection `readings` in the virtual host `/`; see docs/guides/series.md.
global:
  scrape_interval: 15s
  evaluation_interval: 15s
rule_files: [alerts.yml]
scrape_configs:
  - job_name: menzil-series
    metrics_path: /api/series/%2F/readings/metrics
    params: {field: [celsius]}
    # The user needs the management tag, and read permission on the collection.
    # The file is beside this one. Across a network, add `scheme: https` and use the port of http_tls.
    basic_auth: {username: prometheus, password_file: password}
    # Every node of a cluster gives the same values, so list them all.
    static_configs: [{targets: ["127.0.0.1:15672"]}]
