# Scrapes the pods of deploy/kubernetes through their headless Services, which also list the pods
# that are not ready. Use one job per cluster, and replace `default` with your namespace.
rule_files:
  - alerts.yml
scrape_configs:
  - job_name: coterie
    scrape_interval: 15s
    dns_sd_configs:
      - { names: [coterie.default.svc.cluster.local], type: A, port: 7849, refresh_interval: 10s }
  - job_name: coterie-shop
    scrape_interval: 15s
    dns_sd_configs:
      - { names: [shop-members.default.svc.cluster.local], type: A, port: 7849, refresh_interval: 10s }
