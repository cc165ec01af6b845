# A whole run on one cloud machine of eight GPUs, learner and producers side by side.
#   sky launch -c math ops/skypilot/run.yaml --env RUN_FILE=examples/qwen2.5-math-7b-8x80gb.toml
# Launched again on the same cluster (after an error, or `sky stop` and `sky start`) it goes on where it was: runs/ is on
# the disk of the machine. It must not be a bucket: the allocator keeps a database there.
name: gvm-stream

resources:
  accelerators: {H100:8, A100-80GB:8}
  disk_size: 1000
  disk_tier: high

workdir: .

envs:
  RUN_FILE: examples/qwen2.5-math-7b-8x80gb.toml
  LEARNER_GPUS: "5"

setup: |
  set -e
  python3 -m pip install --quiet --upgrade --target ~/uv uv
  ~/uv/bin/uv venv --seed --allow-existing --python 3.12 ~/venv # the image may have 3.10; FlashInfer calls pip
  ~/uv/bin/uv pip install --quiet --python ~/venv -c constraints-gpu.txt '.[reasoning-gym,vllm]'
  ~/venv/bin/python -m flashinfer download-kernels

run: |
  export PATH=~/venv/bin:$PATH OMP_NUM_THREADS=1
  run_dir="--run.dir=$HOME/runs/$(basename "$RUN_FILE" .toml)"
  gvm-stream doctor --config "$RUN_FILE" "$run_dir" || exit
  gvm-stream allocator --config "$RUN_FILE" --resume "$run_dir" &
  allocator=$!
  CUDA_VISIBLE_DEVICES=$(seq -s, 0 $((LEARNER_GPUS - 1))) gvm-stream learner --config "$RUN_FILE" --resume \
    --restarts 10 "--learner.ranks=$LEARNER_GPUS" "$run_dir" &
  learner=$!
  for gpu in $(seq "$LEARNER_GPUS" 7); do
    CUDA_VISIBLE_DEVICES=$gpu gvm-stream producer --config "$RUN_FILE" --name "gpu-$gpu" --restarts 10 "$run_dir" &
  done
  wait "$allocator"
  status=$?
  timeout 120 tail --pid="$learner" -f /dev/null
  jobs -p | xargs -r kill 2>/dev/null
  wait
  exit "$status"
