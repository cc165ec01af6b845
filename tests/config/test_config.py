from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, get_type_hints

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from gvm_stream.config import Config, DataSection, LearnerSection, ModelSection, ReasoningGymSection, derived
from gvm_stream.config.file import load_config, parse_config
from gvm_stream.config.printing import documented, meanings_of
from gvm_stream.config.synonyms import SYNONYMS
from gvm_stream.errors import ConfigError
from gvm_stream.stream.protocol.shared_config import OPEN_DTYPE, SHARED_KEYS, shared_config_of
from tests.support import ROOT
from tests.support.plain import plain_settings

REPOSITORY = ROOT
SHIPPED = sorted(REPOSITORY.glob("examples/*.toml"))

Raw = dict[str, Any]


def minimal(**sections: object) -> Raw:
    return {"model": {"path": "m"}, "data": {"train": "t.jsonl"}, **sections}


def refusal(raw: Raw) -> str:
    with pytest.raises(ConfigError) as caught:
        parse_config(raw, "a.toml")
    return str(caught.value)


@pytest.fixture
def file(tmp_path: Path) -> Path:
    path = tmp_path / "a.toml"
    path.write_text('[model]\npath = "m"\n[data]\ntrain = "t.jsonl"\n[run]\nsteps = 7\n')
    return path


@pytest.mark.parametrize("path", SHIPPED, ids=lambda path: path.name)
def test_shipped_files_parse_and_their_data_and_model_or_what_makes_it_are_there(path: Path) -> None:
    config = load_config(path)
    if config.data.source != "hub":
        model = path.parent / config.model.path
        on_the_hub = config.model.path.startswith("HuggingFaceTB/")
        assert model.is_dir() or (model.parent / "make.py").is_file() or on_the_hub
    if config.environment.id:
        assert (Path(config.environment.folder) / f"{config.environment.id}.py").is_file()
    else:
        assert config.data.source != "jsonl" or Path(config.data.train).is_file()


def test_there_is_a_shipped_file() -> None:
    assert SHIPPED


@pytest.mark.parametrize(
    ("raw", "sentence"),
    [
        (minimal(runn={}), 'unknown key "runn" in a.toml; did you mean "run"?'),
        (
            minimal(learner={"beta": 0.1, "logging_steps": 1}),
            'unknown key "learner.beta" in a.toml; did you mean "learner.kl_coefficient"? Also: unknown key '
            '"learner.logging_steps" in a.toml; it is a field of TRL, and every batch is logged, and '
            "`gvm-stream report` has the curves",
        ),
        (minimal(run={"step": 1}), 'unknown key "run.step" in a.toml; did you mean "run.steps"?'),
        (
            minimal(data={"reasoning_gym": {"taks": "chain_sum"}}),
            'unknown key "data.reasoning_gym.taks" in a.toml; did you mean "data.reasoning_gym.task"?',
        ),
        (
            minimal(metrics={"qqqqqqqqqqqqqq": 1}),
            'unknown key "metrics.qqqqqqqqqqqqqq" in a.toml; there are metrics.host, metrics.port, metrics.trackers, '
            "metrics.timeline",
        ),
    ],
)
def test_an_unknown_key_names_the_nearest_known_one_at_any_depth(raw: Raw, sentence: str) -> None:
    assert refusal(raw) == sentence


@pytest.mark.parametrize(
    ("key", "meant"),
    [
        ("learner.learning_rate", "learner.lr"),
        ("sampling.max_new_tokens", "sampling.max_tokens"),
        ("allocation.num_generations", "allocation.rollouts_per_prompt"),
        ("learner.threds", "learner.threads"),  # not the longest common beginning
        ("run.learning_rate", "learner.lr"),
        ("learner.temperature", "sampling.temperature"),
        ("allocation.min_signal_groups", "allocation.options.min_signal_groups"),
        ("learner.failed", "learner.advantage_options.failed"),
        ("learner.high", "learner.loss_options.high"),
    ],
)
def test_a_key_by_the_name_of_another_library_or_in_another_section_is_understood(
    file: Path, key: str, meant: str
) -> None:
    section, name = key.split(".")
    assert refusal(minimal(**{section: {name: 1}})) == f'unknown key "{key}" in a.toml; did you mean "{meant}"?'
    with pytest.raises(ConfigError) as caught:
        load_config(file, [f"--{key}=1"])
    assert str(caught.value) == f'unknown key "{key}" on the command line for {file}; did you mean "{meant}"?'


def test_a_synonym_is_no_key_and_stands_for_one() -> None:
    keys = {key.rpartition(".")[2] for key, _ in leaves(Config)}
    assert set(SYNONYMS.values()) <= keys
    assert not SYNONYMS.keys() & keys


def test_a_wrong_value_is_reported_to_stand_where_it_does(file: Path) -> None:
    file.write_text(file.read_text() + "seed = -1\n")
    with pytest.raises(ConfigError, match=rf"^run\.seed = -1 in {file}: expected"):
        load_config(file, ["--run.steps=1"])
    with pytest.raises(ConfigError, match=rf"^run\.seed = -2 on the command line for {file}: expected"):
        load_config(file, ["--run.seed=-2"])


@pytest.mark.parametrize(
    ("raw", "sentence"),
    [
        (minimal(run={"steps": "many"}), 'run.steps = "many" in a.toml: expected `int`, got `str`'),
        (minimal(run={"steps": 0}), "run.steps = 0 in a.toml: expected `int` >= 1"),
        (minimal(run={"steps": True}), "run.steps = true in a.toml: expected `int`, got `bool`"),
        (
            minimal(data={"train": "t", "heldout_share": 1.0}),
            "data.heldout_share = 1.0 in a.toml: expected `float` < 1.0",
        ),
        (
            minimal(learner={"loss": "ppo"}),
            'a.toml: learner.loss = "ppo" is unknown; there are cispo, delightful, distill, '
            'distill_top_k, gspo, gvpo, holder, pg, pg_top_k, ppo_clip, r2vpo, rspo, or your own as "module:Class"',
        ),
        (minimal(metrics={"port": 65001}), "metrics.port = 65001 in a.toml: expected `int` <= 65000"),
        (minimal(allocation={"prior": [1]}), "allocation.prior = [1] in a.toml: expected `array` of length 2, got 1"),
        (
            minimal(learner={"device": "gpu"}),
            'learner.device = "gpu" in a.toml: expected "auto" or "cpu" or "cuda" or "cuda:N"',
        ),
        (minimal(run=3), "run = 3 in a.toml: expected `object`, got `int`"),
        (minimal(learner={"lr": float("nan")}), "learner.lr = nan in a.toml: expected a finite number"),
        (minimal(stream={"progress_s": float("inf")}), "stream.progress_s = inf in a.toml: expected a finite number"),
        (
            minimal(allocation={"prior": [1, float("-inf")]}),
            "allocation.prior[1] = -inf in a.toml: expected a finite number",
        ),
        ({}, "model is missing in a.toml: it has no default"),
        ({"model": {}}, "model.path is missing in a.toml: it has no default"),
    ],
)
def test_a_wrong_value_is_one_sentence_with_key_value_expectation_and_file(raw: Raw, sentence: str) -> None:
    assert refusal(raw) == sentence


@pytest.mark.parametrize(
    ("raw", "parts"),
    [
        (
            minimal(allocation={"rollouts_per_prompt": 40, "max_rollouts": 32}),
            ["rollouts_per_prompt = 40", "max_rollouts = 32"],
        ),
        (
            minimal(allocation={"min_rollouts": 9, "rollouts_per_prompt": 8}),
            ["rollouts_per_prompt = 8", "min_rollouts = 9"],
        ),
        (minimal(allocation={"prior": [0, 1]}), ["allocation.prior = [0.0, 1.0]", "above 0"]),
        (minimal(allocation={"policy": "greedy"}), ["[allocation]", "policy 'greedy' is unknown", "neyman"]),
        (minimal(allocation={"policy": "gvm", "options": {"alpha": "much"}}), ["[allocation]", "for alpha = 'much'"]),
        (
            minimal(
                allocation={"policy": "adaptive", "options": {"training_cost": 3}}, learner={"kl_coefficient": 0.1}
            ),
            ["training_cost = 3 saves nothing with learner.kl_coefficient = 0.1"],
        ),
        (minimal(allocation={"policy": "gvm", "options": {"gamma": 1}}), ["options of policy 'gvm'", "gamma"]),
        (minimal(allocation={"policy": "gvm", "design": "sequential"}), ["no design 'sequential'", "planned"]),
        (minimal(allocation={"budget": "tokens"}), ["tokens budget: tokens = 0.0", "above 0"]),
        (
            minimal(allocation={"coefficient": "raft"}, learner={"advantage": "rloo"}),
            ['learner.advantage = "rloo"', 'allocation.coefficient = "raft"'],
        ),
        (
            minimal(allocation={"policy": "reinforce_ada_pos"}, learner={"advantage": "grpo"}),
            ['learner.advantage = "grpo"', '"allocated"', "reinforce_ada_pos"],
        ),
        (minimal(stream={"heartbeat_s": 6}), ["stream.silence_s = 15", "stream.heartbeat_s = 6"]),
        (minimal(data={"source": "reasoning_gym"}), ["data.reasoning_gym.task"]),
        ({"model": {"path": "m"}}, ["data.train", '"jsonl"']),
        (minimal(verifier={"kind": "regex"}), ["verifier.patterns.answer", '"regex"']),
        (
            minimal(verifier={"kind": "regex", "patterns": {"answer": "("}}),
            ['verifier.patterns.answer = "("', "expression"],
        ),
        (minimal(verifier={"weights": {"exact": 1, "format": 0.1}}), ["verifier.patterns.format", '"format"']),
        (minimal(verifier={"kind": "python", "function": "f"}), ['verifier.function = "f"', "module:function"]),
        (minimal(verifier={"kind": "http", "http": {"url": "file:///x"}}), ['verifier.http.url = "file:///x"']),
        (
            minimal(producer={"engine": "transformers", "engine_options": {"seed": 1}}),
            ["producer.engine_options", '"vllm"', '"transformers"'],
        ),
        (minimal(producer={"engine": "vllm-server"}), ["producer.servers = []", '"vllm-server"']),
        (minimal(producer={"weights": "nccl"}), ['producer.weights = "nccl"', '"transformers"']),
        (minimal(producer={"engine": "vllm", "weights": "nccl"}), ['producer.weights = "nccl"', "stream.nccl_address"]),
        (
            minimal(stream={"nccl_address": "tcp://10.0.0.1:5712"}, learner={"device": "cpu"}),
            ['stream.nccl_address = "tcp://10.0.0.1:5712"', 'learner.device is "cpu"'],
        ),
        (
            minimal(verifier={"overlong": {"mode": "penalty"}}, sampling={"max_tokens": 63}),
            ["verifier.overlong.buffer_tokens = 64", "sampling.max_tokens = 63"],
        ),
    ],
)
def test_fields_that_conflict_are_named_with_their_values(raw: Raw, parts: list[str]) -> None:
    sentence = refusal(raw)
    assert sentence.startswith("a.toml: ")
    for part in parts:
        assert part in sentence


@pytest.mark.parametrize(
    ("override", "key", "value"),
    [
        ("--run.steps=50", "run.steps", 50),
        ("run.steps=50", "run.steps", 50),
        ("--learner.lr=3e-4", "learner.lr", 3e-4),
        ("--stream.allow_plaintext=true", "stream.allow_plaintext", True),
        ("--data.system=Think, then answer.", "data.system", "Think, then answer."),
        ('--data.system="50"', "data.system", "50"),
        ("--verifier.answer_marker=a=b", "verifier.answer_marker", "a=b"),
        ("--verifier.answer_marker=", "verifier.answer_marker", ""),
        ("--learner.betas=[0.8, 0.99]", "learner.betas", (0.8, 0.99)),
        ("--data.reasoning_gym.size=3", "data.reasoning_gym.size", 3),
        ("--data.reasoning_gym.options.min_terms=2", "data.reasoning_gym.options", {"min_terms": 2}),
    ],
)
def test_an_override_is_toml_or_bare_text_and_wins(file: Path, override: str, key: str, value: object) -> None:
    found: Any = load_config(file, ["--run.steps=1", override])
    for name in key.split("."):
        found = getattr(found, name)
    assert found == value


@pytest.mark.parametrize("override", ["--steps=50", "--run.steps", "run", "=3", ""])
def test_a_malformed_override_says_how_one_looks(file: Path, override: str) -> None:
    with pytest.raises(ConfigError, match=r"must look like --section\.key=value"):
        load_config(file, [override])


def test_an_override_below_a_value_or_of_an_unknown_key_is_refused(file: Path) -> None:
    with pytest.raises(ConfigError, match='"steps" is not a section'):
        load_config(file, ["--run.steps.more=1"])
    with pytest.raises(ConfigError, match=r'unknown key "run.stepz".*did you mean "run.steps"'):
        load_config(file, ["--run.stepz=1"])


@pytest.mark.parametrize(
    ("content", "sentence"),
    [(b"[run\n", "cannot be understood"), ("\n# привет".encode("cp1251"), "UTF-8 in line 2"), (None, "does not exist")],
)
def test_an_unreadable_file_is_named(tmp_path: Path, content: bytes | None, sentence: str) -> None:
    path = tmp_path / "b.toml"
    if content is not None:
        path.write_bytes(content)
    with pytest.raises(ConfigError, match=sentence) as caught:
        load_config(path)
    assert str(path) in str(caught.value)
    with pytest.raises(ConfigError, match="is a folder"):
        load_config(tmp_path)


def leaves(section: type[msgspec.Struct], prefix: str = "") -> Iterator[tuple[str, Any]]:
    meanings = meanings_of(section)
    for name, hint in get_type_hints(section).items():
        if isinstance(hint, type) and issubclass(hint, msgspec.Struct):
            yield from leaves(hint, f"{prefix}{name}.")
        else:
            yield prefix + name, meanings.get(name, "")


def test_every_key_has_a_description() -> None:
    assert [key for key, meaning in leaves(Config) if not meaning.endswith(".")] == []


texts = st.text(st.characters(codec="utf-8"), max_size=20)


@given(
    texts,
    st.dictionaries(
        texts, texts | st.integers(-(2**63), 2**63 - 1) | st.booleans() | st.lists(st.floats(0, 1)), max_size=4
    ),
)
def test_documented_configuration_reads_back_the_same(
    tmp_path_factory: pytest.TempPathFactory, text: str, options: Raw
) -> None:
    config = plain_settings(
        Config,
        model=ModelSection(path=text + "m"),
        data=DataSection(
            source="reasoning_gym", system=text, reasoning_gym=ReasoningGymSection(task="t", options=options)
        ),
    )
    path = tmp_path_factory.getbasetemp() / "documented.toml"
    path.write_text(documented(config), encoding="utf-8", newline="")
    assert load_config(path) == config


def test_documented_configuration_explains_every_key() -> None:
    lines = documented(load_config(SHIPPED[0])).splitlines()
    assert lines[lines.index("steps = 170") - 1].startswith("# Training batches until the run is finished.")
    assert sum(not line.startswith(("#", "[")) and bool(line) for line in lines) == len(list(leaves(Config)))


def test_json_of_a_run_reads_back_the_same(tmp_path: Path) -> None:
    config = load_config(SHIPPED[0])
    path = tmp_path / "config.json"
    path.write_bytes(msgspec.json.encode(config))
    assert load_config(path) == config
    path.write_text("[1]")
    with pytest.raises(ConfigError, match="cannot be understood"):
        load_config(path)


def test_paths_are_relative_to_the_file_where_they_exist_there(file: Path) -> None:
    (file.parent / "m").mkdir()
    config = load_config(file)
    assert config.model.path == str(file.parent / "m")
    assert config.data.train == "t.jsonl"  # not there: perhaps the name of a dataset
    assert config.data.heldout == ""


def test_what_a_configuration_implies() -> None:
    raw = minimal(
        run={"producers": 2},
        allocation={"policy": "neyman", "prompts_per_step": 5, "rollouts_per_prompt": 3.5, "max_lag": 2},
        producer={"slots": 100},
    )
    implied = derived(parse_config(raw, "a.toml"))
    assert implied.rollouts_per_step == 18  # 17.5, to even
    assert implied.most_in_flight == 54
    assert implied.worst_case_lag == 2
    assert implied.producer_slots == 200
    assert implied.slots_that_can_fill == 54


def test_agreed_values_are_texts_and_take_only_the_name_of_the_model() -> None:
    values = shared_config_of(parse_config({"model": {"path": "/some/where/m"}, "data": {"train": "t"}}, "a.toml"))
    assert set(values) == {*SHARED_KEYS, OPEN_DTYPE}
    assert values["model.path"] == "m"
    assert values["allocation.max_lag"] == "1"


def test_importing_the_configuration_and_the_command_line_stays_light() -> None:
    code = "import gvm_stream.config, gvm_stream.config.file, gvm_stream.commands.cli, sys; print(*sys.modules)"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    heavy = {"torch", "transformers", "datasets", "numpy", "zmq", "trio", "rich", "prometheus_client", "matplotlib"}
    assert not heavy & set(done.stdout.split())


def test_a_program_under_test_must_have_less_time_than_its_verdict() -> None:
    code = minimal(verifier={"kind": "code", "timeout_s": 8.0})
    with pytest.raises(ConfigError, match=r"verifier\.code\.wall_s = 8 must be below verifier\.timeout_s = 8"):
        parse_config(code, "run.toml")
    parse_config(minimal(verifier={"kind": "math", "timeout_s": 8.0}), "run.toml")


@pytest.mark.parametrize(
    ("device", "given", "expected"),
    [("cpu", {}, "float32"), ("cuda", {}, "bfloat16"), ("cuda", {"dtype": "float32"}, "float32")],
)
def test_the_type_follows_the_learners_device_unless_it_is_named(device, given, expected):
    config = plain_settings(
        Config,
        model=ModelSection(path="-", **given),
        data=DataSection(train="-"),
        learner=plain_settings(LearnerSection, device=device),
    )
    assert config.model.dtype == expected


@pytest.mark.parametrize(("engine", "temperature"), [("vllm", 2.5), ("vllm-server", 2.5), ("vllm", 0.001)])
def test_a_temperature_that_vllm_does_not_sample_at_is_refused_before_a_run(engine, temperature):
    raw = {
        "model": {"path": "-"},
        "data": {"train": "-"},
        "producer": {"engine": engine, "servers": ["http://a:1"] if engine == "vllm-server" else []},
        "sampling": {"temperature": temperature},
    }
    with pytest.raises(ConfigError, match=r"sampling.temperature = .* must lie between 0.01 and 2"):
        parse_config(raw, "run.toml")


@pytest.mark.parametrize("key", ["presence_penalty", "repetition_penalty"])
def test_penalties_are_refused_with_the_reason(key):
    raw = {"model": {"path": "-"}, "data": {"train": "-"}, "sampling": {key: 1}}
    with pytest.raises(ConfigError, match=rf"sampling.{key} in run.toml is not supported: "):
        parse_config(raw, "run.toml")
