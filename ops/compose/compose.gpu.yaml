# The same on a machine with eight GPUs: the learner has five, each producer one. A service of its own for every
# producer, because replicas of one service would all get the same GPU.
#   RUN_FILE=examples/qwen2.5-math-7b-8x80gb.toml RUN=math GRAFANA_PASSWORD=... \
#     docker compose -f ops/compose/compose.yaml -f ops/compose/compose.gpu.yaml up --build
x-producer: &producer
  extends:
    file: compose.yaml
    service: producer
  networks:
    default:
      aliases: [producer] # the name by which Prometheus finds them

services:
  learner:
    command:
      - learner
      - --resume
      - --config=${RUN_FILE:?a file in examples/}
      - --learner.ranks=5
      - --run.dir=/runs/${RUN:?name of the run}
      - --stream.address=tcp://allocator:5710
      - --learner.weights_dir=
      - --metrics.host=0.0.0.0
    deploy:
      resources:
        reservations:
          devices:
            - driver: nvidia
              device_ids: ["0", "1", "2", "3", "4"]
              capabilities: [gpu]

  producer:
    deploy:
      resources:
        reservations:
          devices:
            - driver: nvidia
              device_ids: ["5"]
              capabilities: [gpu]

  producer-6:
    <<: *producer
    deploy:
      resources:
        reservations:
          devices:
            - driver: nvidia
              device_ids: ["6"]
              capabilities: [gpu]

  producer-7:
    <<: *producer
    deploy:
      resources:
        reservations:
          devices:
            - driver: nvidia
              device_ids: ["7"]
              capabilities: [gpu]
