# For a short run on this machine: an allocator, a learner and one producer. Further producers take the next ports.
global:
  scrape_interval: 2s
  evaluation_interval: 2s

rule_files: [alerts.yml]

scrape_configs:
  - job_name: gvm-stream
    static_configs:
      - targets: ["127.0.0.1:9400", "127.0.0.1:9401", "127.0.0.1:9402"]
        labels: {run: local}
