# A run on one machine, with Prometheus and Grafana (http://localhost:3000) beside it:
#   docker compose -p gvm-stream -f ops/compose/compose.yaml up --build --scale producer=4
# RUN_FILE is a path in the image (examples/ of this repository), RUN the name of the run. The allocator and the learner
# continue the run of that name if there is one, so a machine that restarts goes on where it was.
x-process: &process
  image: gvm-stream
  build:
    context: ../..
    dockerfile: ops/compose/Dockerfile
  init: true
  restart: on-failure:10
  environment:
    GVM_STREAM_DEADLINE_FILE: /tmp/deadline # all restarts share one wait for the allocator
  stop_grace_period: 10m # the learner saves a checkpoint
  shm_size: 8gb # for NCCL and vLLM. Containers do not share it, so weights are published in the volume `runs`.
  ulimits:
    nofile: 65536
  volumes:
    - runs:/runs
    - cache:/home/gvm/.cache
    - keys:/home/gvm/.local/state # the first process creates them; only these containers can join
  healthcheck:
    test: ["CMD", "python", "-c", "from urllib.request import urlopen; urlopen('http://127.0.0.1:9400/healthz', timeout=5)"]
    interval: 15s
    timeout: 10s
    retries: 3
    start_period: 10m # a model may have to be downloaded

services:
  allocator:
    <<: *process
    command:
      - allocator
      - --resume
      - --config=${RUN_FILE:-examples/arithmetic.toml}
      - --run.dir=/runs/${RUN:-arithmetic}
      - --stream.address=tcp://allocator:5710
      - --metrics.host=0.0.0.0

  learner:
    <<: *process
    command:
      - learner
      - --resume
      - --config=${RUN_FILE:-examples/arithmetic.toml}
      - --run.dir=/runs/${RUN:-arithmetic}
      - --stream.address=tcp://allocator:5710
      - --learner.weights_dir=
      - --metrics.host=0.0.0.0

  producer:
    <<: *process
    command:
      - producer
      - --config=${RUN_FILE:-examples/arithmetic.toml}
      - --run.dir=/runs/${RUN:-arithmetic}
      - --stream.address=tcp://allocator:5710
      - --metrics.host=0.0.0.0

  prometheus:
    image: prom/prometheus:v2.53.4
    command: ["--config.file=/etc/prometheus/prometheus.yml", "--storage.tsdb.retention.time=90d"]
    restart: unless-stopped
    volumes:
      - ../prometheus:/etc/prometheus:ro
      - prometheus:/prometheus
    ports:
      - 127.0.0.1:9090:9090

  grafana:
    image: grafana/grafana:11.6.16
    restart: unless-stopped
    depends_on:
      - prometheus
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true" # to look; changing needs GRAFANA_PASSWORD
      GF_SECURITY_ADMIN_PASSWORD: ${GRAFANA_PASSWORD:?set GRAFANA_PASSWORD to a password for Grafana's admin}
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /dashboards/overview.json
    volumes:
      - ./grafana/datasource.yaml:/etc/grafana/provisioning/datasources/prometheus.yaml:ro
      - ./grafana/dashboards.yaml:/etc/grafana/provisioning/dashboards/gvm-stream.yaml:ro
      - ../grafana:/dashboards:ro
      - grafana:/var/lib/grafana
    ports:
      - 127.0.0.1:3000:3000

volumes:
  runs:
  cache:
  keys:
  prometheus:
  grafana:
