"""The verifier `reward_model`."""

import asyncio

import pytest
from transformers import AutoModelForSequenceClassification, AutoTokenizer

from gvm_stream.common.gpu_info import Gpu
from gvm_stream.config import VerifierSection
from gvm_stream.config.file import parse_config
from gvm_stream.config.judges import RewardModelSection
from gvm_stream.errors import ConfigError
from gvm_stream.runner.gpus.placement import place
from gvm_stream.verify.blocking import BlockingVerifier
from gvm_stream.verify.parts.classifier import Classifier, check_reward_models
from gvm_stream.verify.parts.reward_models import Batched
from gvm_stream.verify.reward_function import with_prompt
from gvm_stream.verify.verdict import VerifyItem
from tests.support.classifiers import BASE, save_classifier
from tests.support.reward_keys import reward_keys

CHAT = with_prompt("", [{"role": "system", "content": "9"}, {"role": "user", "content": "1+2="}])
ITEMS = [VerifyItem(answer="", question="1+2=", columns=CHAT, response="3" * size) for size in range(1, 9)]


def logits(path, text, **options):
    tokens = AutoTokenizer.from_pretrained(path)(text, return_tensors="pt", **options).input_ids
    return AutoModelForSequenceClassification.from_pretrained(path)(tokens).logits[0].detach()


@pytest.mark.essential
def test_rewards_are_those_of_transformers_one_by_one(tmp_path):
    chat = save_classifier(
        tmp_path / "chat", template="{% for m in messages %}{{ m.content }}#{% endfor %}", pad_token_id=None
    )
    plain = save_classifier(tmp_path / "plain", labels=2, pad_token_id=0)
    models = RewardModelSection(paths={chat: 1.0, plain: 2.0})
    with BlockingVerifier(VerifierSection(kind="reward_model", reward_model=models)) as pool:
        found = pool.verify(ITEMS)
    for item, verdict in zip(ITEMS, found, strict=True):
        first = logits(chat, f"9#1+2=#{item.response}#", add_special_tokens=False)[0]
        second = logits(plain, f"1+2={item.response}").softmax(-1)[1]
        assert verdict.reward == pytest.approx(float(first + 2 * second), abs=1e-4)


def test_waiting_responses_share_passes_of_bounded_size_and_equal_ones_a_row(tmp_path):
    model, passes = Classifier(save_classifier(tmp_path, pad_token_id=0), RewardModelSection(batch_tokens=60)), []
    model.rewards = lambda rows, real=model.rewards: passes.append(rows) or real(rows)

    async def main():
        await asyncio.gather(*map(Batched(model).verdict, ITEMS * 2))

    asyncio.run(main())
    assert (len(passes), sum(map(len, passes))) == (3, len(ITEMS))
    assert max(len(rows) * max(len(row.ids) for row in rows) for rows in passes) <= 60


def test_what_gives_no_reward_is_refused(tmp_path):
    for path, words in ((BASE, "expected a sequence classifier"), (save_classifier(tmp_path, 3), "must be a class")):
        with pytest.raises(ConfigError, match=words):
            check_reward_models(RewardModelSection(paths={str(path): 1.0}))


def test_an_object_is_saved_with_the_weights_that_it_has(tmp_path):
    model = AutoModelForSequenceClassification.from_pretrained(path := save_classifier(tmp_path / "model"))
    model.score.weight.data *= 2
    keys = reward_keys({model: 0.5, "gsm8k": 1.0}, tmp_path / "inputs" / "rewards.py")
    ((copy, weight),) = keys["reward_model.paths"].items()
    assert (weight, keys["weights"]) == (0.5, {"reward_model": 1, "gsm8k": 1})
    assert logits(copy, "1") == 2 * logits(path, "1")


def test_reward_models_have_their_place_in_the_plan(tmp_path):
    path, gpus = save_classifier(tmp_path), [Gpu(str(number), "A10", 24 << 30) for number in range(3)]

    def producer(**keys):
        raw = {"model": {"path": str(BASE), "dtype": "bfloat16"}, "data": {"train": "a"}, "learner": {"device": "cuda"}}
        verifier = {"kind": "reward_model", "reward_model": {"paths": {path: 1}, **keys}}
        return place(parse_config(raw | {"producer": {"engine": "vllm"}, "verifier": verifier}, "test"), gpus)[
            "producer-0"
        ]

    assert producer().cache == 0 < producer(device="cuda").cache
    assert producer(device="cuda:2").environment["CUDA_VISIBLE_DEVICES"] == "1,2"
    assert producer(device="cuda:2").overrides == ["--verifier.reward_model.device=cuda:1"]
    with pytest.raises(ConfigError, match="its reward models"):
        producer(device="cuda", batch_tokens=4_000_000)
