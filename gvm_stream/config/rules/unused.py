"""Warnings about keys that are accepted, but have no effect beside the others."""

from __future__ import annotations

from collections.abc import Iterator
from fnmatch import fnmatchcase

from gvm_stream.allocator.policies import Capabilities
from gvm_stream.allocator.settings import has_one_round
from gvm_stream.config import Config
from gvm_stream.config.allocator_settings import allocator_settings, capabilities_of
from gvm_stream.config.data import prompt_sources
from gvm_stream.config.dotted_keys import defaults, implied_keys, values_of
from gvm_stream.config.printing import toml_value
from gvm_stream.config.recipes import PLAIN
from gvm_stream.config.rules.rewards import named_kinds
from gvm_stream.config.verifier import ANSWER_KINDS, VERIFIER_KINDS, used_kinds

Row = tuple[str, object, str]
"""Patterns of keys, whether they are without effect, and why. `{key}` in the reason stands for that key and its
value."""

OF_ROWS = "data.prompt_column data.answer_column data.verifier_column"


def unused_keys(config: Config) -> Iterator[str]:
    """Yield a sentence about each key without effect that has neither its default nor the value of its recipe."""
    values = values_of(config)
    values |= {f"learner.loss_options.{name}": value for name, value in config.learner.loss_options.items()}
    usual, implied = {**defaults(), **PLAIN}, implied_keys(values)
    rows = [row for rows in (_data, _verifier, _allocation, _learner, _processes) for row in rows(config) if row[1]]
    for key, value in values.items():
        reasons = [why for keys, _, why in rows if any(fnmatchcase(key, one) for one in keys.split())]
        if reasons and value not in (usual.get(key), implied.get(key)):
            before, _, other = reasons[0].partition("{")
            other, _, after = other.partition("}")
            cause = f"{other} = {toml_value(values[other], short=True)}" if other else ""
            yield f"{key} = {toml_value(value, short=True)} has no effect {before}{cause}{after}"


def _data(config: Config) -> Iterator[Row]:
    data, environment = config.data, config.environment.id
    train, heldout = prompt_sources(data, "train"), prompt_sources(data, "heldout")
    hub_train, hub_heldout = (any(one.data.source == "hub" for one in sets) for sets in (train, heldout))
    gym = data.source == "reasoning_gym"
    of_sources = f"{OF_ROWS} data.source data.name data.*_split data.system data.duplicates data.reasoning_gym.*"
    yield "environment.max_tool_calling_iterations", not config.environment.tools, "without environment.tools"
    yield "data.system", config.environment.agent, "with {environment.agent}, which writes its own messages"
    yield "environment.args", not (environment or config.environment.agent), "without environment.id"
    yield "environment.heldout_args environment.options environment.size", not environment, "without environment.id"
    yield "environment.*", not config.environment.multi_turn, "without environment.id or environment.tools or an agent"
    yield of_sources, environment, "with {environment.id}, which brings its own tasks"
    yield f"{OF_ROWS} data.train data.heldout", gym, "with {data.source}, which makes its own rows"
    yield "data.reasoning_gym.*", not gym, "with {data.source}"
    yield "data.name", not (hub_train or hub_heldout), 'with {data.source}; it is for "hub"'
    yield "data.train_split", not hub_train, 'with {data.source}; it is for "hub"'
    yield "data.heldout_split", not heldout, "without data.heldout"
    yield "data.heldout_split", not hub_heldout, 'with {data.source}; it is for "hub"'
    yield "data.heldout_share", heldout and not environment, "beside held-out prompts of their own"
    of_evaluations = "eval.prompts eval.temperature eval.top_p eval.max_tokens"
    if config.eval.every_steps:
        of_evaluations += " eval.every_steps"
    if data.convention != "trl":  # a call for TRL sets them by itself
        of_evaluations += " eval.*samples"
    yield of_evaluations, not config.evaluates, "with {data.heldout_share}, which leaves nothing to evaluate on"
    yield "data.heldout_by", environment or data.whole_rows, "with an agent or an environment, whose tasks count whole"
    yield "sampling.include_stop", not config.sampling.stops, "without sampling.stop"
    yield "data.system", data.format == "raw", "with {data.format}, which takes prompts as they are"
    uses_solutions = config.learner.demonstrations != "none" or data.solution_starts or data.solution_after_failure
    yield (
        "data.solution_column",
        not (uses_solutions or config.run.methods),
        "without learner.demonstrations, data.solution_starts or data.solution_after_failure",
    )


def _verifier(config: Config) -> Iterator[Row]:
    verifier, data = config.verifier, config.data
    if config.environment.id:
        names = "kind weights answer_marker function* options numeric.* math.* patterns.* code.* http.* bad_golds"
        names += " workers timeout_s memory_mib recycle_after overlong.buffer_tokens overlong.penalty"
        names += " group concurrency judge.* reward_model.*"
        judges = "with {environment.id}, which judges its own rollouts"
        yield " ".join(f"verifier.{name}" for name in names.split()), True, judges
        yield "verifier.overlong.mode", verifier.overlong.mode == "penalty", judges
    kinds = named_kinds(config)
    if data.verifier_column:
        kinds |= {*VERIFIER_KINDS}
    for keys, readers in (
        ("verifier.numeric.*", ["numeric"]),
        ("verifier.math.first_box verifier.math.inside_reasoning", ["math", "numeric", "gsm8k", "choice"]),
        ("verifier.math.*_optional verifier.math.gold_precision", ["math"]),
        ("verifier.patterns.answer", ["regex"]),
        ("verifier.patterns.format", ["format"]),
        ("verifier.code.*", ["code"]),
        ("verifier.http.*", ["http"]),
        ("verifier.function verifier.function_kwargs verifier.group", ["python"]),
        ("verifier.judge.*", ["judge"]),
        ("verifier.reward_model.*", ["reward_model"]),
        ("verifier.concurrency", ["python", "http", "judge", "reward_model"]),
    ):
        yield keys, kinds.isdisjoint(readers), f"without the verifier {' or '.join(map(toml_value, readers))}"
    forces_answers = config.learner.advantage == "brpo" or ":" in config.learner.advantage or config.run.methods
    marked = forces_answers or kinds & (ANSWER_KINDS - {"regex"})
    yield "verifier.answer_marker", not marked, "with a verifier that gets the whole response"
    yield "verifier.kind", verifier.kind not in used_kinds(verifier), "beside {verifier.weights}"
    penalty = "verifier.overlong.buffer_tokens verifier.overlong.penalty"
    yield penalty, verifier.overlong.mode != "penalty", 'with {verifier.overlong.mode}; it is for "penalty"'


def _allocation(config: Config) -> Iterator[Row]:
    a = config.allocation
    capabilities = Capabilities() if ":" in a.policy else capabilities_of(a)  # a user's class is not imported here
    budgets = {"tokens": "tokens_per_prompt", "variance": "relative_variance", "price": "price"}
    amounts = " ".join(f"allocation.{key}" for key in budgets.values())
    yield (
        f"allocation.budget {amounts}",
        capabilities.counts_rollouts,
        "with {allocation.policy}, which counts rollouts",
    )
    for budget, key in budgets.items():
        yield f"allocation.{key}", a.budget != budget, f'with {{allocation.budget}}; it is for "{budget}"'
    yield "allocation.objective_power", a.objective != "power", 'with {allocation.objective}; it is for "power"'
    retirement = "allocation.dead_below allocation.solved_above allocation.readmit_versions"
    yield retirement, not a.retire_alpha, "with {allocation.retire_alpha}, which retires no prompt"
    yield "allocation.keep", a.keep >= a.max_rollouts, "with {allocation.max_rollouts}, as no group is larger"
    yield "allocation.shadow_uniform", capabilities.is_control, "with {allocation.policy}, as all groups have one size"
    own_rounds = capabilities.own_rounds and not a.shadow_uniform
    yield "allocation.rollouts_per_prompt", own_rounds, "with {allocation.policy}, whose rounds allocation.options set"
    if ":" not in a.policy:
        by_seconds = capabilities.uses_costs and not capabilities.meets_target
        yield "allocation.cost", not by_seconds, 'with {allocation.policy}; it is for "elimination"'
        yield (
            "allocation.prompt_token_cost",
            not (capabilities.sets_prompt_count or capabilities.meets_target or a.cost == "seconds"),
            'with {allocation.policy}; it is for "adaptive" and "cochran"',
        )
        one_round = has_one_round(allocator_settings(a, max_tokens=None, steps=config.run.steps))
        lower = "with {allocation.rollouts_per_prompt}, which one round takes; lower allocation.options.round_size"
        yield "allocation.design", one_round, lower
        has_rounds = capabilities.design == "sequential" or capabilities.own_rounds
        yield "allocation.rounds_ahead", not has_rounds, "with {allocation.policy} in a design without rounds"


def _learner(config: Config) -> Iterator[Row]:
    learner = config.learner
    muon, weights = learner.optimizer == "muon", learner.loss_options.get("weights", "token")
    yield "learner.muon_*", not muon, 'with {learner.optimizer}; it is for "muon"'
    yield "learner.muon_lr", learner.lr == "auto", "with {learner.lr}, which measures Muon's rate too"
    of_adamw = "learner.betas" if learner.lr == "auto" else "learner.lr learner.betas"
    yield of_adamw, muon and learner.lora_rank, "with Muon, which trains all of an adapter at muon_lr"
    yield "learner.betas", ":" in learner.optimizer, "with {learner.optimizer}, which takes learner.optimizer_options"
    yield "learner.lora_alpha learner.lora_targets", not learner.lora_rank, "with {learner.lora_rank}"
    yield "learner.min_lr_ratio", learner.schedule == "constant", "with {learner.schedule}"
    yield "learner.split_groups", learner.mini_batches == 1, "with {learner.mini_batches}"
    unmerged = 1 if learner.lr == "auto" else 2
    yield "learner.merge_mini_batches", learner.mini_batches <= unmerged, "with {learner.mini_batches}"
    yield "learner.bema_correction", not learner.bema, "with {learner.bema}"
    yield "learner.delta_l_power", learner.aggregate != "delta_l", 'with {learner.aggregate}; it is for "delta_l"'
    yield "learner.kl_estimator", not learner.kl_coefficient, "with {learner.kl_coefficient}"
    yield "learner.offload_*", learner.device == "cpu", "with {learner.device}, as all is in main memory"
    yield "learner.reduce_gradients", learner.ranks == 1 and not learner.offload_state, "with {learner.ranks}"
    yield "learner.teacher_top_k", not learner.teacher, "without learner.teacher"
    yield "learner.advantage*", learner.loss == "distill_top_k", "with {learner.loss}, which reads no reward"
    if learner.loss == "pg":
        bounds = "learner.loss_options.low learner.loss_options.high"
        yield bounds, weights != "mask", 'with {learner.loss} unless its option weights is "mask"'
        yield "learner.loss_options.cap", weights in ("mask", "none"), "with {learner.loss_options.weights}"


def _processes(config: Config) -> Iterator[Row]:
    yield "eval.curve_samples", not config.eval.every_steps, "with {eval.every_steps}"
    yield "metrics.host", not config.metrics.port, "with {metrics.port}, which means no endpoints"
    cached = config.stream.weights_address or config.model.quantized
    yield "producer.weights_cache", not cached, "without stream.weights_address"
    yield "stream.allow_plaintext", config.stream.keys, "with {stream.keys}, which encrypt everything"
