#!/usr/bin/env bash
# More producers for a run that is going, as many as there are free GPUs: every task of the array joins when it starts
# and can be preempted at any time; its rollouts are given to others.
#   export RUN_FILE=examples/qwen2.5-math-7b-16x80gb.toml KEYS=keys ALLOCATOR=node17 # the host that the run's output names
#   sbatch --array=0-31%16 --export=ALL ops/slurm/producers.sbatch
#SBATCH --job-name=gvm-producer
#SBATCH --nodes=1
#SBATCH --ntasks=1
#SBATCH --gpus=1
#SBATCH --cpus-per-task=8
#SBATCH --mem=64G
#SBATCH --time=08:00:00
#SBATCH --requeue
#SBATCH --open-mode=append
set -euo pipefail

: "${RUN_FILE:?path of the configuration}"
: "${KEYS:?folder made by gvm-stream keys create}"
: "${ALLOCATOR:?host of the allocator}"
export OMP_NUM_THREADS=1

exec gvm-stream producer --config "$RUN_FILE" --name "array-$SLURM_ARRAY_JOB_ID-$SLURM_ARRAY_TASK_ID" \
    --restarts 10 "--stream.address=tcp://$ALLOCATOR:5710" "--stream.keys=$KEYS" --metrics.host=0.0.0.0
