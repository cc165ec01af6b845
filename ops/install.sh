#!/usr/bin/env bash
# Install what `make ops-check` needs and is missing, from Debian and PyPI; with the argument `slurm`, `images` or
# `prometheus`, what `make test-slurm`, `make test-images` or `make test-newest` needs.
set -euo pipefail
cd "$(dirname "$0")/.."

tools=build/ops-check
missing=()
programs=(shellcheck:shellcheck kubectl:kubernetes-client docker-compose:docker-compose promtool:prometheus)
programs+=(chromium:chromium systemd-analyze:systemd)
if [[ ${1:-} == slurm ]]; then
    programs=(slurmctld:slurmctld slurmd:slurmd sbatch:slurm-client munged:munge ip:iproute2 pgrep:procps)
elif [[ ${1:-} == images ]]; then
    programs=(debootstrap:debootstrap)
elif [[ ${1:-} == prometheus ]]; then
    programs=(prometheus:prometheus)
fi
for program in "${programs[@]}"; do
    PATH=$PATH:/usr/sbin command -v "${program%:*}" >/dev/null || missing+=("${program#*:}")
done
if ((${#missing[@]})); then
    echo "== installing ${missing[*]}"
    apt-get update -qq
    DEBIAN_FRONTEND=noninteractive apt-get install -qq -y --no-install-recommends "${missing[@]}" >/dev/null
fi
if [[ -z ${1:-} && ! -e $tools/bin/sky ]]; then
    echo "== installing kubernetes-validate, skypilot and uv into $tools"
    "${PYTHON:-python3}" -m venv "$tools"
    "$tools/bin/pip" install --quiet --disable-pip-version-check uv
    "$tools/bin/uv" pip install --quiet --python "$tools/bin/python" kubernetes-validate==1.37.0 skypilot==0.14.1
fi
