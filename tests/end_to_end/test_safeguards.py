"""Outages, time limits, truncation and unscorable responses, with every way to a reward."""

import json

import pytest
from aiohttp import web
from transformers import AutoModelForSequenceClassification, AutoTokenizer

from gvm_stream.commands.eval import evaluate
from tests.support import ROOT
from tests.support.chat_api import chat_api, completion
from tests.support.effort import effort
from tests.support.environments.faulty_service import PROMPTS, service
from tests.support.tool_model import save_tool_model, tool_config

pytestmark = pytest.mark.stream

FOLDER = ROOT / "tests" / "support" / "environments"
FILE = FOLDER / "faulty_service.py"
LIMIT_S = 3


async def judged(data):
    try:
        await service(json.dumps(data))
    except ConnectionError:
        return web.Response(status=502)
    except KeyError:
        return completion("", "content_filter")
    return completion('{"reason": "", "score": 10}')


def keys_of(way, model, url):
    function = {"verifier.kind": "python", "verifier.timeout_s": LIMIT_S}
    limited = {"environment.timeout_s": LIMIT_S}
    match way:
        case "function":
            return function | {"verifier.function": f"{FILE}:reward"}
        case "judge":
            judge = {"url": url, "model": "any", "rubric": "Be good.", "timeout_s": LIMIT_S, "retries": 0}
            return {"verifier.weights": {"judge": -1}, "verifier.judge": judge}
        case "reward model":
            AutoModelForSequenceClassification.from_pretrained(model, num_labels=1).save_pretrained(model / "reward")
            AutoTokenizer.from_pretrained(model).save_pretrained(model / "reward")
            hide = "from gvm_stream.dependencies.unmatched import hide_unmatched; hide_unmatched()"
            (model / "sitecustomize.py").write_text(f"{hide}; import tests.support.environments.faulty_classifier")
            return {"verifier.kind": "reward_model", "verifier.reward_model.paths": {str(model / "reward"): 1}}
        case "tool":
            tools = {"environment.tools": [f"{FILE}:act"], "environment.max_tool_calling_iterations": 1}
            return function | limited | tools | {"verifier.function": f"{FILE}:used_tool"}
        case "agent":
            return limited | {"environment.agent": f"{FILE}:agent"}
    tasks = {"environment.id": "faulty_tasks", "environment.folder": str(FOLDER), "data.train": "", "data.heldout": ""}
    return limited | tasks | {"environment.heldout_args": {"heldout": True}}


@pytest.mark.parametrize("down", effort(["2 8"], ["1 7", "1 9", "2 8"]))
@pytest.mark.parametrize("way", ["function", "judge", "reward model", "tool", "agent", "environment"])
def test_an_outage_costs_no_response_a_fault_only_its_own_and_truncation_earns_nothing(
    way, down, tmp_path, quick_start, monkeypatch
):
    """Every real reward is -1, so that a stand-in of 0 would raise the mean."""
    monkeypatch.setenv("SERVICE_DOWN", f"{down} {tmp_path / 'calls'}")
    monkeypatch.setenv("OPENAI_API_KEY", "none")
    model = save_tool_model(tmp_path / "model")
    monkeypatch.syspath_prepend(model)  # for the processes of the verifier
    prompts = [one for one in PROMPTS if way != "reward model" or "hang" not in one]  # its limit is minutes
    keys = {"environment.tools": [], "eval.samples": 1, "sampling.max_tokens": 60}
    for split, texts in (("train", ["W"]), ("heldout", prompts)):
        keys[f"data.{split}"] = str(file := tmp_path / f"{split}.jsonl")
        file.write_text("\n".join(json.dumps({"prompt": text, "answer": "1"}) for text in texts))
    with chat_api(instead=judged) as api:
        found = json.loads(evaluate(tool_config(model, keys | keys_of(way, model, api.url)), None, as_json=True))
    told = way == "tool"  # the model gets the error of a bad request, and then a reward of -2
    assert (tmp_path / "calls").stat().st_size > 8
    caused = way in ("tool", "judge")  # these get the response, which is then the cause; the others get the prompt
    samples, stand_ins = 6 + 2 * caused, 1 + 2 * caused - told
    assert (found["samples"], found["truncated"]) == (samples, 1)
    assert -samples - told - stand_ins <= round(found["reward"] * samples, 6) <= -samples - told
