"""TRL's `GRPOConfig` and peft's `LoraConfig` as arguments of `train`."""

from __future__ import annotations

import dataclasses
import json
import re

import msgspec
import pytest
import torch
import trl
from datasets import Dataset
from peft import LoraConfig, get_peft_model, prepare_model_for_kbit_training
from transformers import AutoModelForCausalLM, AutoTokenizer, BitsAndBytesConfig

import gvm_stream
from gvm_stream.api import calls
from gvm_stream.api.arguments import Arguments
from gvm_stream.api.calls import CALL
from gvm_stream.api.keys import OF_TRAINER, translate
from gvm_stream.api.model_objects import origin_of
from gvm_stream.api.trl_notes import NOTES, differences
from gvm_stream.broker.resume.allowed_changes import SPOOL
from gvm_stream.common.files import write_atomically
from gvm_stream.config.dotted_keys import defaults, nested
from gvm_stream.config.file import parse_config
from gvm_stream.config.rules.unused import unused_keys
from gvm_stream.config.trl_fields import IGNORED, RENAMED, TRL_NAMES, UNSUPPORTED, GrpoArguments
from gvm_stream.errors import ConfigError
from gvm_stream.models.loading import load_base
from gvm_stream.models.quantized_layers import quantized_layers
from gvm_stream.tasks.data.judged_groups import always_whole_groups
from tests.support import ROOT, forks
from tests.support.chat_rewards import correct, short
from tests.support.stream_processes import free_address

MODEL = str(ROOT / "examples" / "arithmetic" / "model")
ROWS = [{"prompt": [{"role": "user", "content": f"{a}+{b}="}], "sum": a + b} for a in range(10) for b in range(7)]
ON_CPU = {"use_cpu": True, "bf16": False}


@pytest.fixture
def translated(tmp_path):
    def translated(*, args=None, peft_config=None, recipe=None, rows=ROWS, reward=correct, model=MODEL, **keywords):
        call = Arguments(model, rows, reward, None, recipe, None, False, None, args, peft_config, keywords)
        found = translate(call, tmp_path)
        config = parse_config(nested(found.keys), "the call")
        assert list(unused_keys(config)) == []
        return config, " ".join(found.notes)

    return translated


def test_every_field_of_trl_is_translated_ignored_or_refused_and_in_the_table():
    fields = {field.name: field for field in dataclasses.fields(trl.GRPOConfig)}
    assert fields.keys() <= TRL_NAMES
    assert len(TRL_NAMES) == len(GrpoArguments.__struct_fields__) + len(IGNORED) + len(UNSUPPORTED) + len(RENAMED)
    page = set(re.findall(r"\w+", (ROOT / "docs" / "trl.md").read_text()))
    assert {*GrpoArguments.__struct_fields__, *UNSUPPORTED} - page == set()
    for name in fields.keys() & GrpoArguments.__struct_fields__:
        assert getattr(GrpoArguments(), name) == fields[name].default, name
    assert (IGNORED.keys() | UNSUPPORTED.keys()) & {key.split(".")[1] for key in defaults()} == set()


def test_every_default_of_none_has_been_read_for_its_meaning():
    """None is no value in TRL's other fields that are translated. For ignored ones, a run has its own ways."""
    means_something = {
        *("save_total_limit", "eval_steps", "num_generations_eval", "epsilon_high", "steps_per_generation"),
        *("generation_batch_size", "max_tool_calling_iterations", "reward_weights", "num_completions_to_print"),
        *("bf16", "gradient_checkpointing", "output_dir", "router_aux_loss_coef"),
    }
    means_off = {
        *("resume_from_checkpoint", "min_p", "delta", "generation_kwargs", "chat_template_kwargs", "optim_args"),
        *("lr_scheduler_kwargs", "model_init_kwargs", "neftune_noise_alpha", "optim_target_modules"),
        *("off_policy_mask_threshold", "vllm_structured_outputs_regex"),
    }
    open_ones = {field.name for field in dataclasses.fields(trl.GRPOConfig) if field.default is None} - IGNORED.keys()
    assert open_ones <= means_something | means_off
    page = (ROOT / "docs" / "trl.md").read_text().partition("### Fields that are None")[2].partition("\n#")[0]
    assert [name for name in means_something if f"`{name}`" not in page] == []


@pytest.mark.parametrize(
    ("given", "keep", "every"),
    [
        ({}, 0, 500),
        ({"save_steps": 3}, 0, 3),
        ({"save_steps": 0.25, "max_steps": 40, "steps_per_generation": 2}, 0, 5),
        ({"save_strategy": "epoch"}, 0, len(ROWS)),
        ({"save_steps": 3, "save_total_limit": 0}, 0, 3),
        ({"save_steps": 3, "save_total_limit": 1}, 2, 0),
        ({"save_steps": 3, "save_total_limit": 2}, 2, 3),
        ({"save_total_limit": 4}, 4, 500),
        ({"save_strategy": "no"}, 2, 0),
        ({"save_strategy": "no", "save_total_limit": 2}, 2, 500),
    ],
)
def test_the_checkpoints_that_trl_would_keep_are_kept(translated, given, keep, every):
    for args in (given, trl.GRPOConfig(**ON_CPU, **given)):
        learner = translated(args=args)[0].learner
        assert (learner.keep_checkpoints, learner.keep_every) == (keep, every)


def test_without_eval_steps_a_run_evaluates_every_logging_steps(translated):
    for given in ({"eval_strategy": "steps"}, {"eval_strategy": "steps", "logging_steps": 3}):
        assert translated(args=given)[0].eval.every_steps == trl.GRPOConfig(**ON_CPU, **given).eval_steps


def test_each_field_that_is_not_translated_is_named_in_one_message(translated):
    notes = translated(**dict.fromkeys(IGNORED, "x"))[1]
    assert [name for name in IGNORED if name not in notes] == []
    with pytest.raises(ConfigError, match=f"{len(UNSUPPORTED)} arguments") as caught:
        translated(**dict.fromkeys(UNSUPPORTED, 7))
    assert [name for name in UNSUPPORTED if f"{name} = 7 is not supported" not in str(caught.value)] == []


def test_the_object_and_its_arguments_give_the_same_run_with_the_defaults_of_trl(translated):
    given = {**ON_CPU, "beta": 0.04, "gradient_accumulation_steps": 4, "gradient_checkpointing": False}
    config, notes = translated(args=trl.GRPOConfig(**given))
    assert config == translated(**given)[0]
    assert "Ignored" not in notes
    learner = config.learner
    assert (learner.lr, learner.schedule, learner.betas, learner.aggregate) == (
        1e-6,
        "linear",
        (0.9, 0.999),
        "token_mean",
    )
    assert (learner.loss_options, learner.kl_estimator) == ({"low": 0.2, "high": 0.2}, "k2")
    assert learner.max_skipped * config.allocation.prompts_per_step == 20 * 32
    assert (config.run.seed, config.verifier.overlong.mode, config.sampling.max_tokens) == (42, "score", 256)


BATCHES = [
    {},
    {"per_device_train_batch_size": 1, "gradient_accumulation_steps": 12, "num_generations": 4},
    {"steps_per_generation": 4, "num_generations": 4, "num_train_epochs": 1},
    {"per_device_train_batch_size": 1, "generation_batch_size": 8},
    {"generation_batch_size": 48, "gradient_accumulation_steps": 2, "max_steps": 12},
    {"gradient_accumulation_steps": 4, "steps_per_generation": 2, "num_train_epochs": 1.5},
]
ASK_TRAINER = f"""
from gvm_stream.dependencies.unmatched import hide_unmatched

hide_unmatched()
import inspect, json, datasets, trl

steps = []
for given in {BATCHES!r}:
    args, rows = trl.GRPOConfig(**{ON_CPU!r}, **given), datasets.Dataset.from_list({ROWS!r})
    trainer = trl.GRPOTrainer({MODEL!r}, lambda **_: 0, args, train_dataset=rows)
    steps.append(trainer.set_initial_training_values(args, trainer.get_train_dataloader())[-1])
print(json.dumps([steps, [*inspect.signature(trl.GRPOTrainer).parameters]]))
"""


def test_batch_sizes_optimiser_steps_and_arguments_are_those_of_trls_trainer(translated, tmp_path):
    printed = forks.output("-c", ASK_TRAINER, cwd=tmp_path)
    of_trainer, arguments = json.loads(printed.splitlines()[-1])
    assert {*arguments} <= {"model", "args", "peft_config", "tools", "environment_factory", *OF_TRAINER, *TRL_NAMES}
    for given, steps in zip(BATCHES, of_trainer, strict=True):
        args = trl.GRPOConfig(**ON_CPU, **given, warmup_steps=0.1)
        for config, _ in (translated(args=args), translated(**ON_CPU, **given, warmup_ratio=0.1)):
            completions = config.allocation.prompts_per_step * config.allocation.rollouts_per_prompt
            assert completions / config.learner.mini_batches == args.train_batch_size * args.gradient_accumulation_steps
            assert config.allocation.rollouts_per_prompt == args.num_generations
            assert config.run.steps * config.learner.mini_batches == steps
            assert config.learner.warmup_steps == args.get_warmup_steps(steps)


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ({"loss_type": "dr_grpo", "scale_rewards": False}, {"aggregate": "seq_const", "advantage": "dr_grpo"}),
        ({"loss_type": "cispo"}, {"loss": "cispo", "loss_options": {"cap": 5.0}}),
        ({"importance_sampling_level": "sequence", "epsilon": 3e-4}, {"loss": "gspo"}),
        ({"epsilon_high": 0.28, "delta": 2.0}, {"loss_options": {"low": 0.2, "high": 0.28, "dual": 2.0}}),
        ({"mask_truncated_completions": True, "entropy_coef": 0.01}, {"mask_truncated": True, "entropy_bonus": 0.01}),
        ({"optim": "paged_adamw_8bit", "adam_beta2": 0.99}, {"optimizer": "adamw_8bit", "betas": (0.9, 0.99)}),
        ({"optim": "paged_adamw_32bit"}, {"optimizer": "adamw"}),
        ({"lr_scheduler_type": "cosine_with_min_lr", "lr_scheduler_kwargs": {"min_lr": 5e-7}}, {"min_lr_ratio": 0.5}),
        ({"adam_epsilon": 1e-15}, {"optimizer_options": {"betas": [0.9, 0.999], "eps": 1e-15}}),
        ({"lr_scheduler_type": "constant", "warmup_steps": 5}, {"schedule": "constant", "warmup_steps": 0}),
        ({"save_steps": 20, "steps_per_generation": 2}, {"checkpoint_every": 10, "mini_batches": 2}),
    ],
)
def test_fields_become_the_keys_that_do_the_same(translated, given, expected):
    learner = translated(args=trl.GRPOConfig(**ON_CPU, **given))[0].learner
    assert {key: getattr(learner, key) for key in expected} == expected


@pytest.mark.timeout(600)
def test_generated_scripts_train_as_in_trls_trainer(tmp_path):
    options = ("-q", "-Wignore", "-p", "no:cacheprovider", f"--basetemp={tmp_path}")
    assert " passed" in forks.output("-m", "pytest", *options, "tests/support/against_trl.py", timeout=580)


def test_the_manual_lists_every_difference_that_a_call_says():
    page = " ".join((ROOT / "docs" / "trl.md").read_text().replace("`", "").split())
    assert [note for note in NOTES.values() if note not in page] == []


@pytest.mark.parametrize(
    ("given", "prompts", "steps"),
    [
        ({"per_device_train_batch_size": 1}, 1, 1),
        ({"per_device_train_batch_size": 2, "gradient_accumulation_steps": 4}, 2, 1),
        ({"per_device_train_batch_size": 7, "steps_per_generation": 2}, 3, 2),
    ],
)
def test_a_batch_is_rounded_up_to_whole_groups(translated, given, prompts, steps):
    config, notes = translated(num_generations=6, num_train_epochs=1, **given)
    assert (config.allocation.prompts_per_step, config.learner.mini_batches) == (prompts, steps)
    assert config.run.steps == len(ROWS) // prompts
    assert f"rounded up to {6 * prompts}." in notes


@pytest.mark.parametrize("options", [None, {"min_lr": 1e-7, "min_lr_rate": 0.1}, {"min_lr_rate": 2}, {"min_lr": "x"}])
def test_a_minimum_rate_is_given_in_exactly_one_way(translated, options):
    with pytest.raises(ConfigError, match="lr_scheduler_kwargs"):
        translated(lr_scheduler_type="cosine_with_min_lr", lr_scheduler_kwargs=options)


def test_a_quantization_config_becomes_the_key_or_is_ignored_with_the_reason(translated):
    four = BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4", bnb_4bit_use_double_quant=True)
    config, notes = translated(model_init_kwargs={"quantization_config": four}, lora_rank=2)
    assert (config.model.quantization, "Ignored" in notes) == ("nf4-double", False)
    for given, reason in ((four, "need a peft_config"), (BitsAndBytesConfig(load_in_8bit=True), "only load_in_4bit")):
        config, notes = translated(quantization_config=given)
        assert (config.model.quantization, reason in notes) == ("", True)


@pytest.mark.parametrize("skipped", [None, ["lm_head"], ["lm_head", "q_proj"]])
def test_a_model_that_was_quantised_on_loading_is_copied_only_if_the_key_gives_other_layers(translated, skipped):
    four = BitsAndBytesConfig(
        load_in_4bit=True,
        bnb_4bit_use_double_quant=True,
        bnb_4bit_compute_dtype="bfloat16",
        llm_int8_skip_modules=skipped,
    )
    model = AutoModelForCausalLM.from_pretrained(MODEL, quantization_config=four, dtype="bfloat16", device_map="cpu")
    layers, own = quantized_layers(model).keys(), "q_proj" in (skipped or ())
    found = translated(model=get_peft_model(prepare_model_for_kbit_training(model), LoraConfig(r=2)))[0].model
    assert (found.path != MODEL, found.quantized) == (own, "fp4-double")
    assert quantized_layers(load_base(found.path, "auto", quantization=found.quantization)[0]).keys() == layers
    assert ("Ignored: llm_int8_skip_modules" in translated(quantization_config=four, lora_rank=2)[1]) == own


@pytest.mark.parametrize(
    ("built_in", "keys"),
    [("math", {}), ("judge", {"judge": {"url": "http://127.0.0.1:1/v1", "model": "m", "rubric": "x"}})],
)
def test_a_list_function_gets_whole_groups_beside_a_built_in_verifier(translated, built_in, keys):
    config, _ = translated(reward=[built_in, short], num_generations=4, beta=0.0, **keys)
    assert always_whole_groups(config)
    assert config.eval_samples() == 4


@pytest.mark.parametrize(
    ("fields", "said"), [({"top_p": 0.9}, True), ({"top_k": 9, "min_p": 0.1}, True), ({"top_k": 9}, False), ({}, False)]
)
def test_a_call_says_if_other_tokens_are_kept_than_in_transformers(translated, fields, said):
    config, _ = translated(beta=0.0, **fields)
    assert (NOTES["sampler"] in " ".join(differences(config, GrpoArguments(**fields)))) == said


def test_the_run_of_an_earlier_release_continues_with_the_keys_that_it_began_with(tmp_path):
    def own_run(optim):
        fields = {"optim": optim, "beta": 0.0}
        staging = tmp_path / ".gvm-stream-1" / "inputs"
        given = translate(Arguments(MODEL, ROWS, correct, None, None, None, True, None, None, None, fields), staging)
        return given, *calls.own_run(given, tmp_path / "run")

    record = msgspec.to_builtins(own_run("adamw_torch")[1])
    write_atomically(tmp_path / "run" / SPOOL, b"")
    write_atomically(tmp_path / "run" / CALL, json.dumps(record).encode())
    with pytest.raises(ConfigError, match=r"another learner\.optimizer"):
        own_run("adamw_8bit")
    del record["version"]
    for key in ("data.convention", "eval.samples", "learner.advantage_options.epsilon"):
        del record["keys"][key]
    write_atomically(tmp_path / "run" / CALL, json.dumps(record).encode())
    given, call, match = own_run("adamw_8bit")
    assert (given.keys["learner.optimizer"], call.version, match.changed) == ("adamw", 0, [])


def test_a_reward_that_waits_for_a_later_step_does_not_end_the_run(translated):
    def late(completions, **kwargs):
        return [len(one) * (kwargs["trainer_state"].global_step > 900) for one in completions]

    limits = [translated(reward=one, beta=0.0, max_steps=1000)[0].learner.max_skipped for one in (correct, late)]
    assert limits[0] < 900 < limits[1]


def test_a_recipe_wins_over_the_defaults_of_trl_and_own_keys_over_everything(translated):
    args = trl.GRPOConfig(**ON_CPU, per_device_train_batch_size=32, learning_rate=1e-5)
    config, notes = translated(args=args, recipe="recommended", lr=2e-5, max_seconds=60)
    assert (config.allocation.policy, config.learner.loss, config.learner.advantage) == (
        "adaptive",
        "ppo_clip",
        "allocated",
    )
    assert (config.allocation.prompts_per_step, config.learner.lr, config.run.steps) == (4, 2e-5, 1_000_000)
    assert "Ignored: learning_rate; learner.lr is given" in notes


def test_names_that_are_also_ours_bring_no_defaults_of_trl(translated):
    config, notes = translated(learning_rate=1e-5, max_steps=7, num_generations=4, seed=1, top_p=1.0)
    assert (config.run.steps, config.run.recipe, config.learner.schedule, notes) == (7, "recommended", "constant", "")


def test_a_text_prompt_gets_no_template_as_in_trl(translated):
    rows = [{"prompt": "1+1=", "sum": 2}] * 8
    assert translated(rows=rows, beta=0.0)[0].data.format == "raw"
    assert translated(rows=rows, beta=0.0, format="chat")[0].data.format == "chat"


@pytest.mark.parametrize(
    "given",
    [
        {},
        {"target_modules": "all-linear", "use_rslora": True, "r": 4},
        {"target_modules": ["q_proj", "fc1"], "lora_dropout": 0.05, "lora_alpha": 64},
        {"target_modules": r".*\.0\.mlp\..*_proj"},
        {"target_modules": ["k_proj"], "layers_to_transform": [1]},
    ],
)
def test_an_adapter_has_the_layers_and_the_scale_that_peft_gives_it(translated, given):
    from gvm_stream.learner.lora import add_adapter

    def scales(model):
        found = {name.removeprefix("base_model.model."): one for name, one in model.named_modules()}
        return {name: (one.r, one.scaling) for name, one in found.items() if hasattr(one, "lora_A")}

    ours = AutoModelForCausalLM.from_pretrained(MODEL)
    add_adapter(ours, translated(peft_config=LoraConfig(**given))[0].learner, None)
    assert scales(ours) == scales(get_peft_model(AutoModelForCausalLM.from_pretrained(MODEL), LoraConfig(**given)))


def test_bad_values_are_named_together_with_their_fields(translated):
    with pytest.raises(ConfigError, match=r"4 arguments .*lr = -1 .*from learning_rate.*from beta.*from temp.*grpo"):
        translated(temperature=-1, beta=-1, learning_rate=-1, recipe="grop")


@pytest.mark.parametrize("name", ["resume_from_checkpoint", "resume"])
def test_a_checkpoint_of_another_run_is_not_taken_for_a_resume(name, tmp_path):
    with pytest.raises(ConfigError, match=f"{name} = .* is not in the run"):
        gvm_stream.train(MODEL, ROWS, correct, output_dir=tmp_path / "new", **{name: str(tmp_path)})


@pytest.mark.parametrize(("name", "value"), [("config", "run.toml"), ("output_dir", None)])
def test_an_argument_of_the_wrong_type_is_named(name, value, tmp_path):
    with pytest.raises(ConfigError, match=f"{name} = {value!r}"):
        gvm_stream.train(MODEL, ROWS, correct, **{"output_dir": tmp_path / "new", name: value})


def test_fields_that_later_releases_add_are_translated_noted_or_refused(translated):
    def later(package, **fields):
        declared = [(name, object, None) for name in fields]
        general = dataclasses.make_dataclass("Later", declared)
        general.__module__ = f"{package}.later"
        return dataclasses.make_dataclass("Own", [("num_generations", int, 8)], bases=(general,))(**fields)

    config, notes = translated(args=later("transformers", activation_checkpointing=True, new_switch=True))
    assert config.learner.gradient_checkpointing
    assert "Ignored: new_switch; this release" in notes
    with pytest.raises(ConfigError, match="new_clip = 2 is not a field"):
        translated(args=later("trl", new_clip=2))


def test_variants_of_lora_are_refused_with_the_other_fields(translated):
    with pytest.raises(ConfigError, match=r"3 arguments .*num_iterations.*bias = 'all'.*use_dora = True"):
        translated(peft_config=LoraConfig(use_dora=True, bias="all"), num_iterations=2)


def test_a_model_object_is_copied_only_if_the_script_has_changed_it(tmp_path):
    model = AutoModelForCausalLM.from_pretrained(MODEL, dtype=torch.bfloat16)
    assert origin_of(model, AutoTokenizer.from_pretrained(MODEL), tmp_path, resume=False) == (MODEL, None)
    model.model.norm.weight.data += 1
    copy = AutoModelForCausalLM.from_pretrained(origin_of(model, None, tmp_path, resume=False).source)
    assert torch.equal(copy.model.norm.weight, model.model.norm.weight)
    model.model.norm.requires_grad_(False)
    with pytest.raises(ConfigError, match=r"1 frozen parameters, such as model\.norm"):
        origin_of(model, None, tmp_path, resume=False)
    adapted = get_peft_model(AutoModelForCausalLM.from_pretrained(MODEL), LoraConfig(r=2))
    assert origin_of(adapted, None, tmp_path, resume=False) == (MODEL, adapted.peft_config["default"])


@pytest.mark.essential
@pytest.mark.stream
@forks.quick_start()
def test_the_arguments_of_a_trainer_train_the_model_object_and_continue_with_it(tmp_path):
    model, tokenizer = AutoModelForCausalLM.from_pretrained(MODEL), AutoTokenizer.from_pretrained(MODEL)
    tokens = tokenizer("1+1=", return_tensors="pt")["input_ids"]
    before = model(tokens).logits

    def train(max_steps):
        args = trl.GRPOConfig(
            str(tmp_path / "out"), use_cpu=True, max_steps=max_steps, learning_rate=1e-3, max_completion_length=24,
            per_device_train_batch_size=16, num_generations=4, reward_weights=[1.0, 0.01], beta=0.01, temperature=3.0,
        )  # fmt: skip
        return gvm_stream.train(
            model=model, processing_class=tokenizer, reward_funcs=[correct, short], args=args, resume=True,
            train_dataset=Dataset.from_list(ROWS), peft_config=LoraConfig(r=4, task_type="CAUSAL_LM"),
            config={"metrics.port": 0, "stream.address": free_address()},
        )  # fmt: skip

    assert train(2).save_model() == tmp_path / "out" / "model"
    result = train(3)
    assert (result.run_dir, result.report["steps"]) == (tmp_path / "out", 3)
    assert result.report["history"]["steps"][-1]["parts"].keys() == {"correct", "short"}
    saved = result.save_model(tmp_path / "out")
    assert (saved / "adapter_model.safetensors").is_file()
    assert AutoTokenizer.from_pretrained(saved).chat_template == tokenizer.chat_template
    assert not torch.allclose(model(tokens).logits, before, atol=1e-3)
    assert torch.allclose(model(tokens).logits, AutoModelForCausalLM.from_pretrained(saved)(tokens).logits)


def test_switching_off_what_a_run_never_does_gets_no_note(translated):
    assert "Ignored" not in translated(push_to_hub=False, fp16=False)[1]
    assert "Ignored: shuffle_dataset" in translated(shuffle_dataset=False)[1]


def test_a_dict_as_args_takes_the_fields_of_an_older_trl(translated):
    config, _ = translated(args={"max_prompt_length": 40, "warmup_ratio": 0.1, "max_steps": 50})
    assert (config.data.max_prompt_tokens, config.learner.warmup_steps) == (40, 5)


@pytest.mark.parametrize(
    ("call", "limit"),
    [({}, "auto"), ({"max_grad_norm": 2}, 2), ({"args": {}}, 1), ({"args": {}, "max_grad_norm": "auto"}, "auto")],
)
def test_the_default_recipe_clips_only_outliers_unless_the_call_has_a_limit(translated, call, limit):
    assert translated(recipe="recommended", **call)[0].learner.max_grad_norm == limit


@pytest.mark.parametrize(
    ("fields", "dtype"),
    [
        ({"fp16": True, "bf16": False}, "float16"),
        ({"fp16": True, "model_init_kwargs": {"dtype": "bfloat16"}}, "float16"),
        ({"model_init_kwargs": {"dtype": torch.float16}}, "float16"),
        ({"bf16": True, "model_init_kwargs": {"dtype": "float16"}}, "bfloat16"),
    ],
)
def test_float16_is_taken_from_the_flag_or_from_how_the_model_is_loaded(translated, fields, dtype):
    assert translated(**fields)[0].model.dtype == dtype


def test_fp16_gives_way_for_a_model_that_overflows_and_excludes_bf16(translated, monkeypatch):
    with pytest.raises(ConfigError, match="exclude each other"):
        translated(fp16=True, bf16=True)
    monkeypatch.setattr("gvm_stream.models.dtypes.OVERFLOWING", ("llama", "qwen"))
    config, notes = translated(fp16=True, use_cpu=True)
    assert config.model.dtype == "float32"
    assert "overflows in float16" in notes
