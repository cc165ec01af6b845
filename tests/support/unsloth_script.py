"""The TRL line in a script for Unsloth, on a CPU: python -m tests.support.unsloth_script KIND

`cpu` is Unsloth as it runs without a GPU. `rewritten` is the trainer that it generates for GPUs, with a model of
transformers in place of its own, which needs their kernels. `late` imports Unsloth after gvm-stream.
"""

import os
import sys
from importlib import import_module

KIND = sys.argv[1]
if KIND != "cpu":
    os.environ |= {"UNSLOTH_ALLOW_CPU": "1", "UNSLOTH_COMPILE_DISABLE": "1", "TORCHDYNAMO_DISABLE": "1"}
if KIND == "late":
    import_module("gvm_stream.integrations.trl")
unsloth = import_module("unsloth")
if KIND != "cpu":  # what its import does on a GPU
    import_module("unsloth.models.rl").patch_trl_disable_gradient_checkpointing()
    import_module("unsloth.models.rl").patch_trl_rl_trainers()
    import_module("unsloth.trainer")._patch_trl_trainer()

import numpy as np  # noqa: E402
import pytest  # noqa: E402
import torch  # noqa: E402
import trl  # noqa: E402
from datasets import Dataset  # noqa: E402
from transformers import AutoModelForCausalLM, AutoTokenizer  # noqa: E402

from examples.trl_grpo import TASK, questions, right  # noqa: E402
from gvm_stream.allocator import Rollouts, Settings  # noqa: E402
from gvm_stream.integrations.trl import GRPOTrainer  # noqa: E402

ROWS = questions("train.jsonl")[:40]
USUAL = {"max_steps": 4, "per_device_train_batch_size": 16, "num_generations": 4, "max_completion_length": 40}
USUAL |= {
    "use_cpu": True,
    "bf16": False,
    "fp16": False,
    "gradient_checkpointing": False,
    "gradient_accumulation_steps": 1,
}
USUAL |= {"optim": "sgd", "learning_rate": 1e-3, "logging_steps": 1, "save_steps": 2, "report_to": []}


def build(own, kind=GRPOTrainer, reward=right, rows=ROWS, **options):
    if KIND == "cpu":
        model, tokenizer = unsloth.FastLanguageModel.from_pretrained(str(TASK / "model"), load_in_4bit=False)
        model = unsloth.FastLanguageModel.get_peft_model(model, r=8, random_state=0)
    else:
        model, tokenizer = (auto.from_pretrained(TASK / "model") for auto in (AutoModelForCausalLM, AutoTokenizer))
        model.for_training, model.for_inference = lambda **_: model.train(), model.eval
    args, rows = trl.GRPOConfig(output_dir="out", **USUAL | options), Dataset.from_list(rows)
    return kind(model=model, reward_funcs=[reward], args=args, train_dataset=rows, processing_class=tokenizer, **own)


def logged(trainer, name, resume=None):
    trainer.train(resume)
    return [entry[name] for entry in trainer.state.log_history if name in entry]


def trains_and_resumes():
    whole = build({"allocation": "adaptive"}, max_steps=3)
    assert min(logged(whole, "allocation/rollouts/mean")) < 4
    resumed = build({"allocation": "adaptive"}, rows=ROWS[::-1], max_steps=3)
    assert len(logged(resumed, "grad_norm", "out/checkpoint-2")) == 3
    assert any(entry.get("grad_norm") for entry in whole.state.log_history)
    assert list(resumed._logs["prompt"]) == list(whole._logs["prompt"])


def equal_groups_train_like_unsloths_own():
    uniform = Settings(policy="uniform", budget=Rollouts(rollouts=4), min_rollouts=4, max_rollouts=4)
    ours = logged(build({"allocation": uniform}, shuffle_dataset=False), "grad_norm")
    assert any(ours)
    assert ours == pytest.approx(logged(build({}, trl.GRPOTrainer, shuffle_dataset=False), "grad_norm"), rel=1e-3)


def norms_are_those_of_the_completions():
    expected = []

    @torch.no_grad()
    def reward(prompts, completion_ids, **_):
        for prompt, ids in zip(prompts, completion_ids, strict=True):
            before = made.processing_class(f"<|user|>{prompt[0]['content']}<|assistant|>")["input_ids"]
            probs = plain(torch.tensor([before + ids])).logits[0, len(before) - 1 : -1].div(1.5).softmax(-1)
            expected.append(float((1 - probs[range(len(ids)), ids]).square().sum()))
        return [float(i % 2) for i in range(len(prompts))]

    plain = AutoModelForCausalLM.from_pretrained(TASK / "model")
    made = build({"allocation": "adaptive"}, reward=reward, num_iterations=2, max_steps=2, temperature=1.5)
    finish, found = made._groups.finish, []
    made._groups.finish = lambda *args, **more: found.append(more["grad_sq_norms"]) or finish(*args, **more)
    made.train()
    assert np.ravel(found) == pytest.approx(expected, abs=0.02, rel=0.02)


def weights_by_group_are_refused():
    os.environ["UNSLOTH_GRPO_ZERO_VARIANCE_EXCLUDE"] = "1"
    with pytest.raises(ValueError, match="UNSLOTH_GRPO_ZERO_VARIANCE_EXCLUDE = 1 weights TRL's groups"):
        build({"allocation": "adaptive"})


if KIND == "late":
    with pytest.raises(ImportError, match="import unsloth first"):
        build({"allocation": "adaptive"})
else:
    assert ("Unsloth" in trl.GRPOTrainer.__name__) == (KIND == "rewritten")
    trains_and_resumes()
    equal_groups_train_like_unsloths_own()
    if KIND == "rewritten":
        norms_are_those_of_the_completions()
    weights_by_group_are_refused()
