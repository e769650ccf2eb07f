scrape_configs:
  - job_name: dida
    scrape_interval: 15s
    http_sd_configs:
      - url: http://localhost:8080/sd
        refresh_interval: 15s
rule_files: [alerts.yml]
