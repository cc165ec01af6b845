# Where Prometheus finds the processes of a run. In a network where they have the names allocator, learner and producer
# (docker compose) DNS says where they are, however many producers there are. Everywhere else list them in
# targets/*.yml, one run a group:
#   - targets: ["host-a:9400", "host-a:9401", "host-b:9400"]
#     labels: {run: my-run}
global:
  scrape_interval: 10s
  evaluation_interval: 10s

rule_files: [alerts.yml]

scrape_configs:
  - job_name: gvm-stream
    dns_sd_configs:
      - names: [allocator, learner, producer]
        type: A
        port: 9400
        refresh_interval: 10s
    file_sd_configs:
      - files: [targets/*.yml]
    relabel_configs: # targets that name no run
      - {source_labels: [run], regex: "^$", target_label: run, replacement: default}
