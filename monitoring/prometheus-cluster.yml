# For a cluster. Put a server's .dida/cluster/ca.pem and a viewer's token into tls/ beside this file, and name your servers below.
scrape_configs:
  - job_name: dida
    scrape_interval: 15s
    scheme: https
    tls_config: &tls
      ca_file: tls/ca.pem
    authorization: &token
      type: Bearer  # Prometheus 2.42 has no default for it in discovery
      credentials_file: tls/token
    http_sd_configs:
      - {url: "https://host1:8080/sd", refresh_interval: 15s, tls_config: *tls, authorization: *token}
      - {url: "https://host2:8080/sd", refresh_interval: 15s, tls_config: *tls, authorization: *token}
      - {url: "https://host3:8080/sd", refresh_interval: 15s, tls_config: *tls, authorization: *token}
rule_files: [alerts.yml]
