"""Published methods on the arithmetic example's task, with equal generated tokens. The table goes into
benchmarks/README.md.

Every method changes a few keys of a recipe that was measured before (`FAMILIES`): single rollouts, of which the
accepted ones are trained on, or groups with GRPO's advantages. Its hyper-parameters are the published ones unless
`METHODS` says otherwise; none was tuned. Accuracies and tokens are read off as in `benchmarks.frontier`. With
`--folder` finished runs are kept, and a benchmark that was interrupted goes on.

    python -m benchmarks.methods [--json] [--seeds 0,1,2] [--methods NAMES] [--jobs 2] [--folder DIR] [--no-table]
"""

from __future__ import annotations

import statistics
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.experts import make_experts
from benchmarks.frontier import GROUPS, ONE_EACH, curve, summary, train
from benchmarks.report import finish, machine, parser, say
from gvm_stream.commands.compare.intervals import mean_interval

ROOT = Path(__file__).parents[1]
CONFIG = ROOT / "examples" / "arithmetic.toml"
DOCS = ROOT / "benchmarks" / "README.md"
BEGIN, END = "<!-- benchmarks.methods writes what follows -->\n", "<!-- until here -->\n"
TARGET = 0.55

EXPERTS = ROOT / "build" / "arithmetic_experts"
"""Where the mixture of experts is written."""

BASE: dict[str, Any] = {"data.train": ROOT / "examples" / "arithmetic" / "train_more.jsonl", "run.steps": 150}
SINGLE = ONE_EACH | BASE
FAMILIES: dict[str, dict[str, Any]] = {
    "single": SINGLE,
    "groups": SINGLE
    | GROUPS
    | {
        "allocation.prompts_per_step": 16,
        "allocation.rollouts_per_prompt": 4,
        "learner.mini_batches": 8,
        "learner.lr": 1e-4,
    },
}
FAMILIES["experts"] = FAMILIES["groups"] | {
    "model.path": EXPERTS,
    "learner.loss": "rspo",
    "learner.loss_options": "{floor=1}",
    "learner.aggregate": "seq_mean",
}
"""`single`: one rollout for each of 64 prompts, the accepted ones are trained on. `groups`: GRPO with four rollouts for
each of 16 prompts. `experts`: the same with the loss of GMPO and a mixture of four experts. The first method of a
family is the family itself."""


class Method(NamedTuple):
    family: str
    settings: dict[str, Any]
    title: str


ARITHMETIC = ROOT / "examples" / "arithmetic"
DISTILL = {
    "learner.teacher": ARITHMETIC / "teacher",
    "allocation.coefficient": "reinforce",
    "learner.advantage": "allocated",
}
SOLVED = {"data.train": ARITHMETIC / "train_solved.jsonl", "data.solution_column": "solution"}
METHODS: dict[str, Method] = {
    "single": Method("single", {}, "one rollout a prompt, accepted ones only (RAFT)"),
    "groups": Method("groups", {}, "GRPO in groups of four"),
    "distill": Method("single", DISTILL | {"learner.loss": "distill"}, "distillation with a control variate (vOPD)"),
    "distill_plain": Method(
        "single",
        DISTILL | {"learner.loss": "distill", "learner.loss_options": "{baseline=false}"},
        "distillation without it",
    ),
    "distill_top_k": Method(
        "single", DISTILL | {"learner.loss": "distill_top_k"}, "distillation over the teacher's 16 likeliest tokens"
    ),
    "pg_top_k": Method(
        "single",
        {"learner.loss": "pg_top_k", "learner.teacher": ARITHMETIC / "model"},
        "within the 16 tokens that the start model finds likeliest (RLPT)",
    ),
    "starts": Method("single", SOLVED | {"data.solution_starts": 50}, "starts within a solution for 50 batches (R3)"),
    "after_failure": Method(
        "single",
        SOLVED | {"data.solution_after_failure": "true", "run.steps": 185},  # responses after a start are shorter
        "starts within a solution after failures",
    ),
    "hapo": Method("single", SOLVED | {"learner.demonstrations": "hapo"}, "a solution where a group has no success"),
    "dypo": Method("single", SOLVED | {"learner.demonstrations": "dypo"}, "supervised where a group has no success"),
    "dypo_contrast": Method(
        "groups",
        SOLVED | {"learner.demonstrations": "dypo", "learner.advantage": "dypo"},
        "solutions, and a contrast of successes and failures (DYPO)",
    ),
    "egspo": Method("single", SOLVED | {"learner.demonstrations": "egspo"}, "supervised at first, then by entropy"),
    "remax": Method(
        "single",
        {
            "learner.advantage": "remax",
            "allocation.coefficient": "reinforce",
            "learner.mini_batches": 4,
            "learner.lr": 1e-4,
        },
        "a greedy answer as the baseline (ReMax)",
    ),
    "brpo": Method("groups", {"learner.advantage": "brpo"}, "answers forced at four lengths (AnytimeReasoner)"),
    "poise": Method(
        "groups",
        {
            "learner.advantage": "poise",
            "learner.loss": "ppo_clip",
            "allocation.prompts_per_step": 32,
            "allocation.rollouts_per_prompt": 2,
        },
        "pairs with a baseline from hidden states (POISE)",
    ),
    "experts": Method("experts", {}, "a mixture of experts with GMPO"),
    "rspo": Method("experts", {"learner.loss_options": "{}"}, "weights by the shift of the routers (RSPO)"),
    "mmr1": Method("groups", {"allocation.policy": "mmr1"}, "half of the prompts by variance and diversity"),
    "vi_curl": Method("groups", {"allocation.policy": "vi_curl"}, "confident prompts first"),
    "cures": Method("groups", {"allocation.policy": "cures"}, "prompts and rollouts by the spread of rewards"),
    "bema": Method("single", {"learner.bema": 0.5}, "bias-corrected average of the weights"),
    "snr_scaling": Method(
        "single",
        {"learner.snr_scaling": 0.02, "learner.lr": 1e-4, "learner.measure_every": 1},
        "learning rate by signal and noise (OBLR-PO)",
    ),
    "gradient_agreement": Method(
        "groups", {"learner.gradient_agreement": 0.97, "learner.mini_batches": 2}, "gradient agreement filtering (GAF)"
    ),
}


def compare(runs: dict[str, dict[int, dict[str, Any]]], most: float) -> dict[str, Any]:
    """Of each method: accuracy after `most` generated tokens, tokens to TARGET, trained sequences and seconds."""
    result = {}
    for name, of in runs.items():
        reached = [tokens for run in of.values() if (tokens := curve(run).cost_to(TARGET)) is not None]
        accuracy = {seed: curve(run).accuracy_at(most) for seed, run in of.items()}
        family = runs.get(METHODS[name].family, {})
        gains = [accuracy[seed] - curve(family[seed]).accuracy_at(most) for seed in accuracy.keys() & family.keys()]
        result[name] = {
            "accuracy": mean_interval(list(accuracy.values())),
            "over_family": mean_interval(gains) if gains else None,
            "tokens_to_target": mean_interval(reached) if len(reached) == len(of) else None,
            "reached": len(reached),
            "trained_sequences": statistics.fmean(run["trained_sequences"] for run in of.values()),
            "seconds": statistics.fmean(run["seconds"] for run in of.values()),
            "runs": of,
        }
    return result


def verdict(name: str, row: dict[str, Any]) -> str:
    """Whether the method is better or worse than its family by more than the interval over seeds."""
    gain = row["over_family"]
    if name in FAMILIES or gain is None or gain["half_width"] is None:
        return ""
    text = f"{gain['mean']:+.3f} ± {gain['half_width']:.3f}"
    return f"**{text}**" if abs(gain["mean"]) > gain["half_width"] else text


def table(rows: dict[str, Any]) -> str:
    """The rows as Markdown, each family with its best method first."""
    lines = [
        f"| method | accuracy | over its family | thousand tokens to {TARGET} | trained sequences | seconds |",
        "|---|---|---|---|---|---|",
    ]
    for family in FAMILIES:
        members = [name for name in rows if METHODS[name].family == family]
        for name in sorted(members, key=lambda name: (name != family, -rows[name]["accuracy"]["mean"])):
            row = rows[name]
            tokens = row["tokens_to_target"]
            cells = [
                f"`{name}`: {METHODS[name].title}",
                _with_interval(row["accuracy"], 1, 3),
                verdict(name, row),
                _with_interval(tokens, 1e-3, 0) if tokens else f"{row['reached']} of {len(row['runs'])} seeds",
                f"{row['trained_sequences']:,.0f}",
                f"{row['seconds']:.0f}",
            ]
            lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines) + "\n"


def _with_interval(found: dict[str, float | None], scale: float, digits: int) -> str:
    mean, half = found["mean"] or 0.0, found["half_width"]
    return f"{scale * mean:.{digits}f}" + ("" if half is None else f" ± {scale * half:.{digits}f}")


def write(text: str, path: Path = DOCS) -> None:
    before, _, rest = path.read_text().partition(BEGIN)
    _, _, after = rest.partition(END)
    path.write_text(before + BEGIN + text + END + after)


def measure(name: str, seed: int, folder: Path) -> dict[str, Any]:
    method = METHODS[name]
    report = train(CONFIG, name, FAMILIES[method.family] | method.settings, seed, folder)
    return summary(report) | {"trained_sequences": report["rollouts_by_fate"]["trained"]}


def main() -> None:
    arguments = parser(__doc__)
    arguments.add_argument("--seeds", default="0,1,2")
    arguments.add_argument("--methods", default=",".join(METHODS))
    arguments.add_argument("--jobs", type=int, default=2, help="runs at a time")
    arguments.add_argument("--folder", type=Path, metavar="DIR", help="where runs are kept")
    arguments.add_argument("--no-table", action="store_true", help="leave benchmarks/README.md as it is")
    options = arguments.parse_args()
    seeds, names = [int(seed) for seed in options.seeds.split(",")], options.methods.split(",")
    if unknown := [name for name in names if name not in METHODS]:
        raise SystemExit(f"unknown methods {', '.join(unknown)}; there are {', '.join(METHODS)}")
    if not EXPERTS.exists() and any(METHODS[name].family == "experts" for name in names):
        make_experts(ARITHMETIC / "model", EXPERTS)
    runs: dict[str, dict[int, dict[str, Any]]] = {name: {} for name in names}
    with tempfile.TemporaryDirectory(prefix="gvm-methods-") as temporary, ThreadPoolExecutor(options.jobs) as pool:
        folder = options.folder or Path(temporary)
        begun = {(name, seed): pool.submit(measure, name, seed, folder) for seed in seeds for name in names}
        for (name, seed), run in begun.items():
            runs[name][seed] = run.result()
            say(f"{name}, seed {seed}: {runs[name][seed]['accuracy'][-1]:.3f}")
    fewest = min(run["tokens"][-1] for of in runs.values() for run in of.values())
    rows = compare(runs, fewest)
    if not options.no_table:
        write(table(rows))
    finish(
        {"benchmark": "methods", "machine": machine(), "equal_tokens": fewest, "methods": rows}, as_json=options.json
    )


if __name__ == "__main__":
    main()
