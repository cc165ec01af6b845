"""`train(..., environment_factory=...)`. tests/support/against_trl.py compares its episodes with TRL's."""

import json

import pytest

import gvm_stream
from gvm_stream.commands.cli import main
from gvm_stream.errors import GvmStreamError
from tests.support import ROOT
from tests.support.stream_processes import free_address
from tests.support.tool_model import save_tool_model


@pytest.mark.long
@pytest.mark.usefixtures("quick_start")
@pytest.mark.parametrize(("engine", "dtype"), [("transformers", "float32"), ("vllm", "bfloat16")])
def test_a_model_learns_in_an_environment_that_makes_its_own_tasks(tmp_path, capsys, engine, dtype):
    class Switch:
        def __init__(self):
            with open(made, "a") as file:
                file.write(".")

        async def reset(self):
            self.calls = 0
            return "On?"

        def act(self, way: str) -> int:
            """Act.

            Args:
                way: How.
            """
            self.calls += 1
            return 7

        def get_reward(self):
            return self.calls

    def twice(environments, log_metric):
        log_metric("seen", len(environments))
        return [2 * one.calls for one in environments]

    def train(steps):
        keys = {"metrics.port": 0, "stream.address": free_address(), "producer.engine": engine, "model.dtype": dtype}
        return gvm_stream.train(
            model, environment_factory=Switch, reward_funcs=twice, reward_weights=[0.5], max_steps=steps, optim="sgd",
            num_generations=4, per_device_train_batch_size=16, learning_rate=0.05, output_dir=run, resume=True,
            config=keys,
        )  # fmt: skip

    model, made, run = save_tool_model(tmp_path / "model"), str(tmp_path / "made"), tmp_path / "run"
    train(3)
    assert len((tmp_path / "made").read_text()) <= 1 + 16
    result = train(6)
    assert result.run_dir == run
    assert result.reward_before < 1.5 < result.reward_after
    capsys.readouterr()
    assert (
        main(["eval", str(run), "--json", "--eval.temperature=0", "--eval.samples=1", "--producer.engine=transformers"])
        == 0
    )
    assert json.loads(capsys.readouterr().out)["parts"].items() >= {"twice": 2, "Switch": 1}.items()


class Unscored:
    def reset(self, **row): ...


class Scored(Unscored):
    def get_reward(self): ...


class Undescribed(Scored):
    def close(self): ...


@pytest.mark.parametrize(
    ("factory", "more", "words"),
    [
        (Scored(), {}, "expected a class"),
        (object, {}, "has no method reset"),
        (Unscored, {}, "expected one, or reward_funcs"),
        (Undescribed, {}, "has the tool 'close', which cannot be described"),
        ({"a": Scored}, {"data": [{"environment": "b"}]}, "environment = 'b'; expected a key"),
        (Scored, {"data": "rows.jsonl"}, "expected a Dataset"),
        (Scored, {"agent": "a:b"}, "exclude each other"),
        (Scored, {"beta": 0.0}, "expected max_steps"),
    ],
)
def test_a_factory_that_cannot_train_is_refused_and_leaves_no_file(tmp_path, factory, more, words):
    with pytest.raises(GvmStreamError, match=words):
        gvm_stream.train(
            ROOT / "examples/arithmetic/model", environment_factory=factory, output_dir=tmp_path / "run", **more
        )
    assert not (tmp_path / "run").exists()
