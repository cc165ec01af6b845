#!/usr/bin/env bash
# A whole run on one node of eight GPUs: the first LEARNER_GPUS for the learner, one producer on each of the others.
#   sbatch --export=ALL,RUN_FILE=examples/qwen2.5-math-7b-8x80gb.toml,LEARNER_GPUS=5 ops/slurm/one_node.sbatch
# Preempted or timed out, the job is queued again and goes on from its last checkpoint: --resume continues a run if
# there is one and begins it otherwise.
#SBATCH --job-name=gvm-stream
#SBATCH --nodes=1
#SBATCH --ntasks=1
#SBATCH --gpus-per-node=8
#SBATCH --cpus-per-task=64
#SBATCH --mem=0
#SBATCH --time=24:00:00
#SBATCH --requeue
#SBATCH --open-mode=append
#SBATCH --signal=B:TERM@600
set -euo pipefail

: "${RUN_FILE:?path of the configuration}"
: "${LEARNER_GPUS:=4}"
: "${PRODUCERS:=$((${SLURM_GPUS_ON_NODE:-8} - LEARNER_GPUS))}"
export OMP_NUM_THREADS=1

gvm-stream doctor --config "$RUN_FILE"

# Before the time is up: the allocator ends the run in order, the learner saves a checkpoint, the job is queued again.
again=
trap 'again=1; kill -TERM "$allocator"' TERM
gvm-stream allocator --config "$RUN_FILE" --resume &
allocator=$!
learner_gpus=$(seq -s, 0 $((LEARNER_GPUS - 1)))
CUDA_VISIBLE_DEVICES=$learner_gpus gvm-stream learner --config "$RUN_FILE" --resume --restarts 10 \
    "--learner.ranks=$LEARNER_GPUS" &
learner=$!
for ((gpu = LEARNER_GPUS; gpu < LEARNER_GPUS + PRODUCERS; gpu++)); do
    CUDA_VISIBLE_DEVICES=$gpu gvm-stream producer --config "$RUN_FILE" --name "gpu-$gpu" --restarts 10 &
done

status=0
wait "$allocator" || status=$?
if [[ $again ]]; then
    wait "$allocator" || true # the first wait ended with the signal
fi
# After the end of a run the learner needs a moment; whatever is left then would wait for the allocator in vain.
timeout 120 tail --pid="$learner" -f /dev/null || true
jobs -p | xargs -r kill 2>/dev/null || true
wait
if [[ $again ]]; then
    scontrol requeue "$SLURM_JOB_ID"
    exit 0
fi
exit "$status"
