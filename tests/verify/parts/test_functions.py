"""Functions that see a group, run at the same time, or print."""

import pytest
import trio

from gvm_stream.config import VerifierSection
from gvm_stream.errors import ConfigError
from gvm_stream.producers.whole_groups import ComparisonWatch
from gvm_stream.tasks.data.prompts import Prompt
from gvm_stream.verify.captured_output import MAX_BYTES
from gvm_stream.verify.parts.comparing import comparing_parts
from gvm_stream.verify.pool import VerifierPool
from gvm_stream.verify.verdict import VerifyItem
from tests.support import group_rewards

PROMPT = Prompt(id="train-1", text="3+4", tokens=b"", answer="7", columns="{}")


def settings(*names, **keys):
    return VerifierSection(kind="python", functions={f"{group_rewards.__name__}:{name}": 1.0 for name in names}, **keys)


def items(*responses):
    return [VerifyItem(answer="7", response=text, truncated=text.endswith("...")) for text in responses]


def verdicts(section, responses, comparing="", log="", **options):
    async def main():
        async with VerifierPool(section, log) as pool:
            asked = items(*responses)
            return await (
                pool.verify_group(asked, [f"python:{comparing}"], **options) if comparing else pool.verify(asked)
            )

    return trio.run(main)


def test_only_functions_whose_rewards_depend_on_the_group_get_it():
    comparing = ["length", "vote", "places", "needs_two", "marked_vote"]
    found = comparing_parts(settings(*comparing, "each", "first_only", "noisy", "rounded", "waits"), [PROMPT])
    assert found == tuple(f"python:{name}" for name in comparing)


def test_the_key_overrules_the_trial():
    assert comparing_parts(settings("each", group=True), [PROMPT]) == ("python:each",)
    assert comparing_parts(settings("vote", group=False), [PROMPT]) == ()
    with pytest.raises(ConfigError, match="group = true has no effect"):
        comparing_parts(settings("waits", group=True), [PROMPT])


async def test_real_responses_show_what_made_up_ones_do_not():
    async with VerifierPool(settings("odd_vote", "each")) as pool:
        watch = ComparisonWatch(pool)
        await watch.see(items("FINAL(1)", "FINAL(2)"))
        assert not watch.found
        await watch.see(items("FINAL(3)"))
    assert watch.found == ("python:odd_vote",)


def test_length_reward_and_vote_have_the_values_of_one_call_and_the_answer_decides_success():
    found = verdicts(settings("length", "vote", weights={"gsm8k": 1.0}), ["8", "= 7", "= 8", "so: 8"], "length")
    assert [one.parts["length"] for one in found] == [0, 0, 0, -0.5]
    assert [one.parts["vote"] for one in found] == [1, 0, 1, 1]
    assert [one.accepted for one in found] == [False, True, False, False]


@pytest.mark.parametrize(
    ("responses", "rewards", "successes"),
    [
        (["a", "ccc", "bb", "dddd"], [1, 3, 2, 4], [0, 1, 0, 1]),
        (["a"] * 4, [1] * 4, [1, 1, 0, 0]),
        (["a", "ccc", "bb", "long..."], [1, 3, 2, 0], [0, 1, 1, 0]),
    ],
)
def test_by_ranks_half_of_a_group_succeeds(responses, rewards, successes):
    found = verdicts(settings("places"), responses, "places")
    assert [(one.reward, one.accepted) for one in found] == list(zip(rewards, successes, strict=True))


def test_beside_ranks_the_other_function_decides_success():
    found = verdicts(settings("places", "each"), ["7", "long", "longer", "77"], "places")
    assert [one.accepted for one in found] == [True, False, False, True]


def test_ranks_are_no_success_in_an_evaluation():
    assert not any(one.accepted for one in verdicts(settings("places"), ["a", "bb"], "places", evaluation=True))


def test_async_functions_run_at_once_up_to_the_limit_also_beside_other_parts():
    found = verdicts(settings("waits", "talks", concurrency=5, weights={"exact": 1.0}), ["7"] * 15)
    assert {one.reward for one in found} == {3}
    assert 1 < max(one.parts["waits.running"] for one in found) <= 5
    assert len({one.parts["waits.pid"] for one in found}) == 1


@pytest.mark.parametrize(("fault", "cause"), [("hang", "timeout"), ("block", "timeout"), ("exit", "crashed")])
def test_a_faulty_call_costs_no_other_its_verdict(fault, cause):
    first, faulty, last = verdicts(settings("waits", timeout_s=1.5), ["a", fault, "b"])
    assert (first.reward, faulty.cause, last.reward) == (1, cause, 1)


def test_a_function_that_takes_one_call_at_a_time_loses_no_verdict_to_its_queue():
    assert [one.reward for one in verdicts(settings("queued", timeout_s=1.0), ["a"] * 10)] == [1] * 10


def test_the_process_of_async_functions_is_recycled():
    processes = [one.parts["pid"] for one in verdicts(settings("waits", recycle_after=2), ["a"] * 6)]
    assert max(map(processes.count, processes)) <= 2


def test_prints_are_kept_within_a_bound_and_without_the_key(tmp_path, monkeypatch):
    monkeypatch.setenv("OPENAI_API_KEY", "sk-not-for-logs")
    log = tmp_path / "logs" / "rewards.log"
    verdicts(settings("talks"), [str(3 * MAX_BYTES + (1 << 20))], log=str(log))
    assert log.read_text().endswith("x größe ***\nand to stderr\n")
    assert [file.stat().st_size <= MAX_BYTES for file in log.parent.iterdir()] == [True, True]


def test_what_a_module_loads_does_not_count_as_memory_and_more_names_the_key(tmp_path):
    file = tmp_path / "large.py"
    file.write_text("MODEL = bytearray(600 << 20)\ndef size(response): return len(bytearray(int(response) << 20))")
    small, large = verdicts(VerifierSection(kind="python", function=f"{file}:size", memory_mib=512), ["1", "900"])
    assert small.reward == 1 << 20
    assert "verifier.memory_mib" in large.reason
