"""Generates scripts for TRL from seeds. A script defines `call`, the arguments of `GRPOTrainer`."""

from __future__ import annotations

import random
from collections.abc import Collection, Mapping
from typing import Any

from tests.support.trl_comparison.objects import VOCABULARY

HEAD = """\
import datetime, decimal, functools, pickle, zlib
import numpy, tokenizers, torch
from datasets import Dataset
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM, AutoModelForSequenceClassification, AutoTokenizer, BitsAndBytesConfig
from trl import GRPOConfig

def scores(name, given):
    given = {**given.pop("kwargs"), **given}
    state = given.pop("trainer_state")
    shown = {key: value for key, value in given.items() if isinstance(value, list) and "environment" not in key[:-1]}
    with open(CALLS, "ab") as file:
        pickle.dump((name, shown, state.max_steps), file)
    return [zlib.crc32(repr((name, one)).encode()) % 101 / 100 for one in given["completions"]]

def say(role, content, **more):
    return {"role": role, "content": content, **more}

torch.manual_seed(0)
call, fields = {}, dict(output_dir=OUT, use_cpu=True, bf16=False, report_to="none", disable_tqdm=True)"""
TEXTS = {
    "text": "q",
    "blanks": 'f" {q}\\n"',
    "special in text": 'q + "<think>"',
    "rendered": 'f"<turn>u:{q}<end><turn>a:"',
    "rendered with BOS": 'f"<s><turn>u:{q}<end><turn>a:So"',
    "total": '"Total" if n == 3 else q',
}
CHATS = {
    "chat": '[say("user", q)]',
    "system": '[say("system", "Be brief."), say("user", q)]',
    "turns": '[say("user", "1?"), say("assistant", "1"), say("user", q)]',
    "special in chat": '[say("system", "Use <think>."), say("user", q)]',
    "names": '[say("system", "Hi"), say("user", q, name="Al")]',
    "parts": '[say("user", [{"type": "text", "text": q}, {"type": "text", "text": "Go"}])]',
    "tool result": '[say("user", q), say("assistant", None, tool_calls=[{"function": {"name": "f"}}]), '
    'say("tool", "7")]',
    "empty message": '[say("system", q), say("user", "")]',
    "answered": '[say("user", q), say("assistant", "So")]',
}
COLUMNS = (
    *("answer", "Answer", "solution", "response", "completion", "ground_truth", "label", "output", "question"),
    *("context", "choices", "messages", "extra_info", "reward_model", "data_source", "tests", "verifier", "score"),
)
VALUES = {
    "string": "str(n)",
    "padded": 'f" {n} "',
    "integer": "n - 2",
    "float": "n / 3",
    "float32": "numpy.float32(n / 10)",
    "boolean": "n % 2 == 0",
    "gaps": '[None, "", "N/A", "x"][n % 4]',
    "strings": '["a", "b", "c"][: n % 4]',
    "numbers": "[n, 2.5]",
    "nested": '{"ground_truth": str(n), "more": [{"a": n}]}',
    "date": "datetime.date(2020, 1, 1 + n % 28)",
    "decimal": 'decimal.Decimal(f"{n}.50")',
    "bytes": "bytes([n % 256, 255])",
    "not finite": 'float(["nan", "inf"][n % 2])',
}
PARAMETERS = {
    "completions": "completions, **kwargs",
    "prompts first": "prompts, completions, **kwargs",
    "columns": "completions, {columns}**kwargs",
    "keyword only": "*, {columns}completion_ids, completions, **kwargs",
    "optional": "completions, answer=None, **kwargs",
    "ids": "completion_ids, {columns}**kwargs",
    "only kwargs": "**kwargs",
    "anything": "*args, **kwargs",
}
RESULTS = {
    "graded": "r",
    "binary": "[one > 0.5 for one in r]",
    "tiny": "[one / 1000 for one in r]",
    "array": "numpy.array(r) - 3",
    "tensor": "torch.tensor(r)",
    "some None": "[None if one < 0.3 else one for one in r]",
    "some NaN": '[float("nan") if one < 0.3 else one for one in r]',
    "blocks": "[float(sorted(r[n - n % G :][:G]).index(one)) if len(r) % G == 0 else 0.0 for n, one in enumerate(r)]",
}
WRAPPED = {
    "function": "{0}",
    "async": "{0}",
    "partial": "functools.partial({0})",
    "decorated": "(lambda inner: lambda *args, **kwargs: inner(*args, **kwargs))({0})",
    "object": 'type("Reward", (), {{"__call__": lambda self, **kwargs: {0}(**kwargs)}})()',
}
REWARD_MODELS = {
    "named scorer": 'MODELS + "/scorer"',
    "loaded scorer": 'AutoModelForSequenceClassification.from_pretrained(MODELS + "/scorer")',
    "three classes": 'AutoModelForSequenceClassification.from_pretrained(MODELS + "/classes")',
    "two classes": 'AutoModelForSequenceClassification.from_pretrained(MODELS + "/encoder")',
}
LOAD = "model = AutoModelForCausalLM.from_pretrained(path{})"
FOUR_BITS = 'BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4")'
MODELS = {
    "loaded": LOAD.format(""),
    "no cache": LOAD.format(", use_cache=False"),
    "yarn": LOAD.format(', rope_parameters={"rope_type": "yarn", "rope_theta": 100.0, "factor": 4.0}'),
    "activation": LOAD.format(', hidden_act="relu"'),
    "dropout": LOAD.format(", attention_dropout=0.3"),
    "weights": LOAD.format("") + "\nmodel.get_output_embeddings().weight.data *= 1.5",
    "end tokens": LOAD.format("") + "\nmodel.generation_config.eos_token_id = [2, 5]",
    "suppressed": LOAD.format("") + "\nmodel.generation_config.suppress_tokens = [9]",
    "hook": LOAD.format("") + "\nmodel.get_input_embeddings().register_forward_hook(lambda _, __, out: out + 0.1)",
    "new token": LOAD.format("") + '\ntokenizer.add_tokens(["+1"])\nmodel.resize_token_embeddings(104, None, False)',
    "loaded in 4 bits": LOAD.format(f', quantization_config={FOUR_BITS}, device_map="cpu"'),
    "named in 4 bits": f'call["quantization_config"] = {FOUR_BITS}',
}
TOKENIZERS = {
    "left padding": 'tokenizer.padding_side = "left"',
    "pad is end": "tokenizer.pad_token = tokenizer.eos_token",
    "template": 'tokenizer.chat_template = tokenizer.chat_template.replace(":", "=")',
    "other end": 'tokenizer.eos_token = "<stop>"',
    "no BOS": "tokenizer.add_bos_token = False",
    "appends end": "tokenizer.add_eos_token = True",
    "lower case": "tokenizer.backend_tokenizer.normalizer = tokenizers.normalizers.Lowercase()",
}
ADAPTERS = {
    "peft_config": 'call["peft_config"] = lora',
    "new adapter": "model = get_peft_model(model, lora)",
    "trained adapter": "model = get_peft_model(model, lora)\n"
    '[one.data.normal_(0, 0.1) for name, one in model.named_parameters() if "lora_B" in name]',
}
FIELDS: dict[str, list[Any]] = {
    "loss_type": ["grpo", "bnpo", "dr_grpo", "cispo", "luspo"],
    "scale_rewards": [False, "none", True],
    "beta": [0.04, 0.5],
    "temperature": [0.7, 1.3],
    "learning_rate": [1e-4],
    "lr_scheduler_type": ["cosine", "constant", "constant_with_warmup", "cosine_with_min_lr"],
    "max_steps": [6, 9, 20],
    "gradient_accumulation_steps": [2],
    "max_grad_norm": [0.01, 100.0],
}
RARE_FIELDS: dict[str, list[Any]] = {
    "importance_sampling_level": ["sequence"],
    "epsilon": [0.05],
    "epsilon_high": [0.28, 1.1],
    "delta": [1.3],
    "use_bias_correction_kl": [False],
    "entropy_coef": [0.05],
    "mask_truncated_completions": [True],
    "steps_per_generation": [1, 2],
    "num_train_epochs": [1, 1.5],
    "warmup_steps": [2, 0.25],
    "weight_decay": [0.1],
    "adam_beta2": [0.99],
    "adam_epsilon": [1e-6],
    "optim": ["adamw_torch", "sgd", "adamw_8bit"],
    "top_p": [0.9],
    "top_k": [20],
    "min_p": [0.05],
    "seed": [1],
    "gradient_checkpointing": [False],
}
ENDINGS = {"tag": "<think>", "end of turn": "<end>", "stop": "<stop>"}
SELDOM = ("answered", "not finite", "some None", "some NaN", "dropout", "hook", "suppressed", "tag")
"""Traits that lead to a known difference, behind which another could hide."""


class Script:
    def __init__(self, seed: int, wanted: Collection[str] = ()) -> None:
        """With `wanted` traits, the script has these and is plain otherwise."""
        self.seed, self._random, self._wanted = seed, random.Random(seed), wanted
        self.traits: set[str] = set()
        """The names of all choices."""
        self.fields: dict[str, Any] = {}
        self._lines = [HEAD]
        self._settings()
        self._rewards(self._rows())
        self._model()
        self._special = ENDINGS.get(self._pick(ENDINGS, 0.15 * (not self.has("environment"))))
        self._pick(["stale"], 0 if "beta" in self.fields else 0.5)
        self._lines.append(f'call["args"] = GRPOConfig(**fields, **{self.fields})')
        self.source = "\n".join(self._lines)

    def has(self, *traits: str) -> bool:
        return not self.traits.isdisjoint(traits)

    def sampled(self, number: int) -> list[int]:
        """Return the tokens that a sampler would draw for a completion if nothing stopped it."""
        draw = random.Random(f"{self.seed} {number}")
        tokens = [*f"{number:02}", *draw.choices("ab .,\n", k=14)]
        for special in filter(None, (self._special, "</s>")):
            tokens[draw.randrange(2, 10)] = special
        return [VOCABULARY[token] for token in tokens]

    def _pick(self, choices: Collection[str], chance: float = 1.0) -> str:
        if self._wanted:
            chosen = next((one for one in choices if one in self._wanted), next(iter(choices)) * (chance == 1))
        else:
            chosen = self._random.choices([*choices], [0.3 if one in SELDOM else 1 for one in choices])[0] * (
                self._random.random() < chance
            )
        self.traits |= {chosen} - {""}
        return chosen

    def _add(self, lines: Mapping[str, str], chance: float) -> str:
        if chosen := self._pick(lines, chance):
            self._lines.append(lines[chosen])
        return chosen

    def _settings(self) -> None:
        draw, fields = self._random, self.fields
        group = draw.choice([2, 3, 4, 6])
        fields |= {"num_generations": group, "max_completion_length": draw.choice([7, 12])}
        fields |= {"per_device_train_batch_size": group * draw.choice([1, 2]), "per_device_eval_batch_size": 2 * group}
        for table, chance in ((FIELDS, 0.4), (RARE_FIELDS, 0.12)):
            fields |= {name: draw.choice(values) for name, values in table.items() if self._pick([name], chance)}
        if fields.get("lr_scheduler_type") == "cosine_with_min_lr":
            fields["lr_scheduler_kwargs"] = draw.choice([{"min_lr_rate": 0.1}, {"min_lr": 2e-7}])
        if fields.get("steps_per_generation", 1) > fields.get("gradient_accumulation_steps", 1):
            fields["max_grad_norm"] = 0.0  # steps get other completions, so only their mean gradient is comparable
        self._lines.append(f"G = {group}")

    def _rows(self) -> list[str]:
        prompt = (CHATS | TEXTS)[self._pick(CHATS | TEXTS)]
        if self.has(*CHATS) and self._pick(["template variable"], 0.15):
            self.fields["chat_template_kwargs"] = {"hint": "Hm"}
        names = [*dict.fromkeys(filter(None, (self._pick(COLUMNS, 0.6) for _ in range(3))))]
        cells = "".join(f", {name!r}: {VALUES[self._pick(VALUES)]}" for name in names)
        number = "n // 2" if self._pick(["repeated prompts"], 0.1) else "n"
        self._lines += [
            f'def rows(numbers):\n    pairs = [(n, f"Is {{{number}}}+1?") for n in numbers]',
            f'    return Dataset.from_list([{{"prompt": {prompt}{cells}}} for n, q in pairs])',
        ]
        if self._pick(["no eval_dataset"], 0.1):
            self._lines.append('call["train_dataset"] = rows(range(40))')
        else:
            held = '{"one": rows([50, 53])}' if self._pick(["eval sets"], 0.1) else "rows([50, 53])"
            self._lines.append(f"call.update(train_dataset=rows(range(9)), eval_dataset={held})")
            if self._pick(["evaluation"], 0.3):
                self.fields |= {"eval_strategy": "steps", "eval_steps": 4}
                if self._pick(["num_generations_eval"], 0.3):
                    self.fields["num_generations_eval"] = self._random.choice([1, 2]) * self.fields["num_generations"]
        return [name for name in names if name != "completion"]

    def _rewards(self, columns: list[str]) -> None:
        rewards = []
        for name in ("first", "second")[: 1 + bool(self._pick(["two functions"], 0.5))]:
            parameters = PARAMETERS[self._pick(PARAMETERS)].format(columns="".join(f"{one}, " for one in columns))
            form = self._pick(WRAPPED, 0.5) or "function"
            self._lines += [
                f"{'async ' * (form == 'async')}def {name}({parameters}):",
                f"    r = scores({name!r}, dict(locals()))\n    return {RESULTS[self._pick(RESULTS)]}",
            ]
            rewards.append(WRAPPED[form].format(name))
        if model := self._pick(REWARD_MODELS, 0.15 * (not self.has("environment"))):
            rewards = [*rewards[1:], REWARD_MODELS[model]]
        if self._pick(["reward_weights"], 0.3):
            self.fields["reward_weights"] = self._random.sample([2.0, 0.5, -1.0], len(rewards))
        self._lines.append(f'call["reward_funcs"] = [{", ".join(rewards)}]')

    def _model(self) -> None:
        family = self._pick(["mixtral"], 0.03) or self._pick(["llama", "qwen3", "gpt_neox"])
        self._lines.append(f'model = path = MODELS + "/{family}"\ntokenizer = AutoTokenizer.from_pretrained(path)')
        change = self._add(MODELS, 0.5 * (family != "mixtral"))
        if change == "new token":  # TRL's reference model would lack it
            self.fields.pop("beta", None)
            self.traits.discard("beta")
        if self._add(TOKENIZERS, 0.3) or change:
            self._lines.append('call["processing_class"] = tokenizer')
        options = self._random.choice(["", 'target_modules="all-linear"', "use_rslora=True", "lora_alpha=32"])
        self._lines.append(f'lora = LoraConfig(task_type="CAUSAL_LM", r=2, {options})')
        named = change in ("", "named in 4 bits")
        chance = 1 if "4 bits" in change else 0.2 * (family != "mixtral")
        self._add({"peft_config": ADAPTERS["peft_config"]} if named else ADAPTERS, chance)
        self._lines.append('call["model"] = model')
