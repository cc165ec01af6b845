#!/usr/bin/env bash
# The race against TRL on one GPU: every run in turn, and then the ratios. See benchmarks/README.md.
#
#     benchmarks/gpu_race.sh SMOLLM2_FOLDER DATA FOLDER    # FOLDER is new, and gets lines.jsonl
#
# It needs a checkout with the extras vllm and trl; PYTHON names another interpreter than that of .venv.
set -uo pipefail
(($# == 3)) || { echo "error: expected SMOLLM2_FOLDER DATA FOLDER, and got $# arguments" >&2 && exit 2; }
small=$(realpath "$1") data=$(realpath "$2") folder=$(realpath "$3") python=${PYTHON:-.venv/bin/python} runs=0
cd "$(dirname "$0")/.." || exit 2
mkdir "$folder" || exit 2

race() { # ARM TASK MODEL ARGUMENT...
    runs=$((runs + 1))
    "$python" -m benchmarks.gpu.race "$1" "$2" "$3" "$data" "$folder/$runs" "${@:4}" 2>"$folder/$runs.log" |
        grep '^{"arm"' | tee -a "$folder/lines.jsonl" || echo "$* has failed; see $folder/$runs.log" >&2
}

for size in 0.5b 1.5b; do
    "$python" -m benchmarks.gpu.race.grow "$small" "$folder/$size" "$size" || exit 1
    for arm in engine learner train command; do race "$arm" coin "$folder/$size"; done
    for rows in 16 32 64; do race trl coin "$folder/$size" --steps 7 per_device_train_batch_size="$rows"; done
done
for seed in 1 2 3; do
    race train problems "$small" --steps 60 --seed "$seed" eval.every_steps=10
    for rate in 1e-5 3e-5 1e-4; do race trl problems "$small" --steps 40 --seed "$seed" learning_rate="$rate"; done
done
"$python" -m benchmarks.gpu.race.table "$folder/lines.jsonl"
