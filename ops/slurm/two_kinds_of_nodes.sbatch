#!/usr/bin/env bash
# A learner over several nodes and producers on others: a heterogeneous job of two parts that start together.
#   gvm-stream keys create keys      # once; the folder is read by all nodes, by nobody else
#   sbatch --export=ALL,RUN_FILE=examples/qwen2.5-math-7b-16x80gb.toml,KEYS=keys ops/slurm/two_kinds_of_nodes.sbatch
# run.dir, the keys and the model are on a file system that all nodes share, so weights are read from there. More
# producers can join and leave at any time: see producers.sbatch.
#SBATCH --job-name=gvm-stream
#SBATCH --time=24:00:00
#SBATCH --requeue
#SBATCH --open-mode=append
#SBATCH --signal=B:TERM@600
#SBATCH --nodes=1
#SBATCH --ntasks-per-node=1
#SBATCH --gpus-per-node=8
#SBATCH --cpus-per-task=64
#SBATCH --mem=0
#SBATCH hetjob
#SBATCH --nodes=1
#SBATCH --ntasks-per-node=8
#SBATCH --gpus-per-task=1
#SBATCH --cpus-per-task=8
#SBATCH --mem=0
set -euo pipefail

: "${RUN_FILE:?path of the configuration}"
: "${KEYS:?folder made by gvm-stream keys create}"
: "${LEARNER_GPUS:=8}" "${PRODUCERS:=8}" # on each node of their part
export OMP_NUM_THREADS=1

# The batch script runs on the first node of the first part: allocator and rank 0 are here.
here=$(hostname -f)
settings=(
    "--stream.address=tcp://$here:5710"
    "--stream.keys=$KEYS"
    --metrics.host=0.0.0.0
)
echo "ALLOCATOR=$here, for producers.sbatch"

gvm-stream doctor --config "$RUN_FILE" "${settings[@]}"

# Before the time is up: the allocator ends the run in order, the learner saves a checkpoint, the job is queued again.
again=
trap 'again=1; kill -TERM "$allocator"' TERM
gvm-stream allocator --config "$RUN_FILE" --resume "${settings[@]}" &
allocator=$!
# srun takes the numbers of tasks, CPUs and GPUs neither from the job nor from the part of it.
srun --het-group=0 --ntasks-per-node=1 --cpus-per-task=64 --gpus-per-node=8 \
    torchrun --nnodes="$SLURM_JOB_NUM_NODES_HET_GROUP_0" --nproc-per-node="$LEARNER_GPUS" --max-restarts=10 \
    --shutdown-timeout=540 --rdzv-backend=c10d --rdzv-endpoint="$here:29500" --rdzv-id="$SLURM_JOB_ID" \
    -m gvm_stream.learner "$RUN_FILE" --resume "${settings[@]}" &
learner=$!
srun --het-group=1 --ntasks=$((PRODUCERS * ${SLURM_JOB_NUM_NODES_HET_GROUP_1:-1})) --ntasks-per-node="$PRODUCERS" \
    --cpus-per-task=8 --gpus-per-task=1 --kill-on-bad-exit=0 \
    gvm-stream producer --config "$RUN_FILE" --restarts 10 "${settings[@]}" &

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
