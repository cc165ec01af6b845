"""Plants small faults in a checkout, one at a time, and says which of them the tests of CI catch.

Give it a spare checkout with its own .venv: its files are changed and put back. For each fault only the named tests
run, so one that is reported as missed may still be caught elsewhere.

    python -m benchmarks.faults.planted_faults CHECKOUT [--only 3 7]
"""

from __future__ import annotations

import argparse
import re
import subprocess
from pathlib import Path
from typing import NamedTuple


class Fault(NamedTuple):
    file: str
    right: str
    wrong: str
    tests: str


FAULTS = [
    Fault("allocator/coefficients.py", "(x - mean) / (n - 1)", "(x - mean) / n", "allocator/test_unbiasedness.py"),
    Fault(
        "allocator/published/elimination.py",
        "p > 1 - margin, SOLVED",
        "p > 1, SOLVED",
        "allocator/published/test_elimination.py",
    ),
    Fault("api/grpo.py", "STD_EPSILON = 1e-4", "STD_EPSILON = 1e-6", "api/test_grpo.py"),
    Fault("broker/main.py", "write_atomically(path, content)", "pass", "end_to_end/test_run_with_images.py"),
    Fault(
        "data/prepare.py",
        "{repeat_key(prompt, data): prompt.id",
        "{(prompt.id, prompt.columns): prompt.id",
        "data/test_prompt_sets.py",
    ),
    Fault("environments/start.py", '"PYTHONHASHSEED": "0"', '"PYTHONHASHSEED": "random"', "data/test_tasks.py"),
    Fault(
        "estimators/advantages.py",
        "(r.std(ddof=1) + self.epsilon)",
        "(r.std() + self.epsilon)",
        "estimators/test_advantages.py",
    ),
    Fault("forks/become.py", "        random.seed()", "        pass", "forks/test_fork_server.py"),
    Fault(
        "integrations/trl_trainer.py",
        '"num_generations", self._rows.repeats',
        '"num_generations", self.num_generations',
        "integrations/test_trl.py",
    ),
    Fault("learner/distributed.py", "divide_factor(1.0)", "divide_factor(2.0)", "learner/test_distributed.py"),
    Fault(
        "sizing/memory_needs.py", "(1 if sharded and reduce_once else share)", "share", "sizing/test_memory_needs.py"
    ),
    Fault("models/adapters.py", ".mul_(layer.scaling[NAME])", "", "weights/test_host_cache.py models/test_adapters.py"),
    Fault("models/quantization.py", '": bool(double)', '": False', "learner/test_qlora.py"),
    Fault("models/tree_attention.py", 'options.get("sliding_window")', "None", "learner/test_tree_gradients.py"),
    Fault(
        "producers/engines/vllm/engine.py",
        "self._core.reset_prefix_cache(reset_running_requests=True)",
        "pass",
        "producers/engines/test_vllm.py",
    ),
    Fault(
        "producers/episodes.py",
        "extra_cost += self._turn_cost",
        "extra_cost = self._turn_cost",
        "producers/test_episodes.py",
    ),
    Fault(
        "runner/supervisor.py",
        "self._restart(self.allocator, resume=True)",
        "return status",
        "end_to_end/test_stream.py",
    ),
    Fault(
        "verify/numeric.py",
        "Fraction(options.tolerance) * abs(right)",
        "Fraction(options.tolerance)",
        "verify/test_numeric.py",
    ),
    Fault("weights/merger.py", "self._adapter.load(adapter)", "pass", "weights/test_host_cache.py"),
    Fault("wire/codec.py", "(msgspec.MsgspecError, RecursionError)", "msgspec.MsgspecError", "wire/test_fuzz.py"),
]


def first_failure(fault: Fault, checkout: Path) -> str:
    """Return the first test that fails with the fault, or an empty string."""
    path = checkout / "gvm_stream" / fault.file
    if fault.right not in (text := path.read_text()):
        raise SystemExit(f"{path} no longer has {fault.right!r}")
    command = ["env", "-u", "PYTHONPATH", ".venv/bin/python", "-B", "-m", "pytest", "-qx", "--tb=no", "--timeout=120"]
    command += ["-m", "not long and not slow and not matrix"]
    command += [f"tests/{file}" for file in fault.tests.split()]
    try:
        path.write_text(text.replace(fault.right, fault.wrong, 1))
        said = subprocess.run(command, cwd=checkout, capture_output=True, text=True, check=False)
    finally:
        path.write_text(text)
    if said.returncode > 1:
        raise SystemExit(said.stdout + said.stderr)
    return "".join(re.findall(r"(?m)^(?:FAILED|ERROR) (\S+)", said.stdout)[:1])


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__)
    arguments.add_argument("checkout", type=Path)
    arguments.add_argument("--only", type=int, nargs="+", default=range(len(FAULTS)), help="numbers of the faults")
    options = arguments.parse_args()
    for number in options.only:
        print(number, FAULTS[number].file, first_failure(FAULTS[number], options.checkout) or "missed", flush=True)


if __name__ == "__main__":
    main()
