# prometheus --config.file=monitoring/prometheus.yml
global:
  scrape_interval: 15s
  evaluation_interval: 15s
rule_files: [alerts.yml]
scrape_configs:
  - job_name: menzil
    static_configs: [{targets: ["127.0.0.1:15692"]}]
  - job_name: menzil-objects
    metrics_path: /metrics/detailed
    params: {family: [menzil_queues, menzil_exchanges, menzil_collections, menzil_links, stream_consumer_metrics]}
    static_configs: [{targets: ["127.0.0.1:15692"]}]
