# For a system with TLS. Run `dida ca issue viewer prometheus`, and copy the three files below to tls/ beside this one.
scrape_configs:
  - job_name: dida
    scrape_interval: 15s
    scheme: https
    tls_config: &tls
      ca_file: tls/ca.pem
      cert_file: tls/prometheus.pem
      key_file: tls/prometheus.key
    http_sd_configs:
      - url: https://localhost:8080/sd
        refresh_interval: 15s
        tls_config: *tls
rule_files: [alerts.yml]
