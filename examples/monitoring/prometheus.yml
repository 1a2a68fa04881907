# A minimal configuration. Run `prometheus --config.file=examples/monitoring/prometheus.yml` alongside `cargo run -p orders`.
global:
  scrape_interval: 15s
  evaluation_interval: 15s
rule_files:
  - alerts.yml
scrape_configs:
  - job_name: orders
    static_configs:
      - targets: ["127.0.0.1:3000"]
