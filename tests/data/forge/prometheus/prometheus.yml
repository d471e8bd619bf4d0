scrape_configs:
  - job_name: version-1
    scrape_interval: 1s
    static_configs:
      - targets: ["127.0.0.1:9090"]
