"""External vLLM servers beyond the contract: replicas, servers that cannot be trained with, servers that die."""

from __future__ import annotations

import os
import signal
import threading
import time
import urllib.request
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import numpy as np
import pytest
import torch

from gvm_stream.commands.doctor.trial import trial
from gvm_stream.config import StreamSection
from gvm_stream.config.file import load_config
from gvm_stream.errors import ModelError, WeightsError
from gvm_stream.producers.engines.base import Request
from gvm_stream.producers.engines.vllm import server_client, server_engine
from gvm_stream.producers.engines.vllm.server_engine import VllmServerEngine
from gvm_stream.stream.weights.causal_lm import expected_shapes
from tests.support import forks
from tests.support.packing import pack
from tests.support.samples import sample, teacher_of
from tests.support.stream_processes import CONFIG, report, started, steady, wait_for_status
from tests.support.tiny_models import (
    LONGEST,
    VOCABULARY,
    full_forward_logprobs,
    random_prompts,
    requests_for,
    run,
    save_tiny_model,
)
from tests.support.vllm_server_process import FLAGS, Relay, Served, shared_server, vllm_serve

pytestmark = [pytest.mark.vllm, pytest.mark.timeout(400)]

ARITHMETIC = CONFIG.parent / "arithmetic" / "model"


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return save_tiny_model(tmp_path_factory.mktemp("model"), "one-head", seed=0)


@pytest.fixture(scope="module")
def arithmetic_server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Served]:
    flags = [flag for flag in FLAGS if flag != "--skip-tokenizer-init"]  # a teacher is asked how it divides texts
    with vllm_serve(ARITHMETIC, tmp_path_factory.mktemp("serve") / "log", flags=flags) as served:
        yield served


@pytest.fixture
def arithmetic(arithmetic_server: Served) -> Served:
    """With its first weights. A test may have trained it, and cut it off while it was paused for an update."""
    with closing(engine_for(ARITHMETIC, arithmetic_server.url, max_length=64)) as engine:
        engine.load_weights(ARITHMETIC / "model.safetensors", 0)
    return arithmetic_server


def replicas_of(engine: VllmServerEngine) -> list[server_engine.Replica]:
    return [sent.replica for sent in engine._sent.values()]


def engine_for(
    model: Path, *servers: str, slots: int = 8, max_length: int = LONGEST, seed: int = 0, progress_s: float = 300
) -> VllmServerEngine:
    return VllmServerEngine(
        servers,
        expected_shapes(str(model)),
        slots=slots,
        max_length=max_length,
        vocabulary=VOCABULARY,
        end_tokens=(),
        kv_policy="recompute",
        seed=seed,
        stream=StreamSection(progress_s=progress_s),
    )


def test_replicas_share_the_work_and_all_take_the_weights(model: Path, tmp_path: Path) -> None:
    url = shared_server(model).url
    other = save_tiny_model(tmp_path / "other", "one-head", seed=1)
    engine = engine_for(model, url, url.replace("127.0.0.1", "localhost"))
    try:
        engine.load_weights(other / "model.safetensors", 1)
        requests = requests_for(random_prompts(16), max_tokens=100)
        for request in requests:
            engine.submit(request)
        engine.step()
        assert [replicas_of(engine).count(replica) for replica in engine._replicas] == [4, 4]
        completions = run(engine, [])
        assert {completion.spans for completion in completions.values()} == {((1, 0, 100),)}
        scores = engine.score(random_prompts(1, shortest=20)[0])
        assert scores.shape[0] == 2
        np.testing.assert_array_equal(scores[0], scores[1])
    finally:
        engine.close()


def test_siblings_of_a_prompt_go_to_the_same_replica_while_it_is_not_fuller(model: Path) -> None:
    url = shared_server(model).url
    engine = engine_for(model, url, url.replace("127.0.0.1", "localhost"), slots=8)
    try:
        first, second = random_prompts(2, shortest=10)
        for id, tokens in enumerate([first, second, first, second, first]):
            engine.submit(Request(id=id, prompt_tokens=tokens, max_tokens=2000, temperature=1.0))
        engine.step()
        one, other = engine._replicas
        assert replicas_of(engine) == [one, other, one, other, one]
    finally:
        engine.close()


def test_a_response_follows_from_the_seed_of_its_request_and_not_from_that_of_the_server(model: Path) -> None:
    """Servers have the same seed unless they are told otherwise: siblings on two of them would be copies."""
    answers = []
    for seed in (1, 1, 2):
        engine = engine_for(model, shared_server(model).url, seed=seed)
        try:
            completions = run(engine, requests_for(random_prompts(1) * 3, max_tokens=20))
            answers.append([completions[id].tokens.tolist() for id in range(3)])
        finally:
            engine.close()
    assert answers[0] == answers[1] != answers[2]
    assert len({tuple(tokens) for tokens in answers[0]}) == 3


def test_without_its_key_a_server_says_where_to_put_it(model: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    url = shared_server(model).url  # started with the key, also if this test runs alone
    monkeypatch.delenv("VLLM_API_KEY")
    with pytest.raises(ModelError, match="wants an API key: set the environment variable VLLM_API_KEY"):
        engine_for(model, url)


def test_a_replica_that_is_lost_costs_its_requests_and_no_more(
    model: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(server_engine, "GIVE_UP_S", 1.0)
    url = shared_server(model).url
    relay = Relay(url)
    engine = engine_for(model, url, relay.url)
    try:
        requests = requests_for(random_prompts(8), max_tokens=3000)
        for request in requests:
            engine.submit(request)
        while not all(engine.progress().values()):
            engine.step()
        relay.cut()
        completions = {}
        while len(completions) < 4:
            completions |= {completion.id: completion for completion in engine.step()}
        so_far = engine.progress()
        while any(engine.progress()[id] == count for id, count in so_far.items()):
            assert engine.step() == []
        engine.abort(list(so_far))
        completions |= run(engine, [])
        lost = [completion for completion in completions.values() if completion.finish == "error"]
        assert sorted(completion.finish for completion in completions.values()) == ["abort"] * 4 + ["error"] * 4
        assert all(len(completion.tokens) and relay.url in completion.error for completion in lost)
        assert engine.generated_tokens == sum(len(completion.tokens) for completion in completions.values())
        assert f"the server {relay.url} cannot be reached" in caplog.text
        assert "it is left out until it is well" in caplog.text
        engine.load_weights(model / "model.safetensors", 1)
        assert run(engine, requests_for(random_prompts(1)))[0].spans == ((1, 0, 12),)
    finally:
        engine.close()


@pytest.mark.parametrize("alone", [False, True])
def test_a_server_that_answers_503_is_left_out_and_taken_back_with_the_newest_weights(
    model: Path, tmp_path: Path, alone: bool, caplog: pytest.LogCaptureFixture
) -> None:
    url, other = shared_server(model).url, save_tiny_model(tmp_path / "other", "one-head", seed=1)
    proxy = Relay(url)
    engine = engine_for(model, proxy.url, *[url] * (not alone))
    try:
        engine.load_weights(model / "model.safetensors", 1)
        proxy.unavailable = True
        while "status 503" not in caplog.text:
            run(engine, requests_for(random_prompts(1))) if not alone else time.sleep(0.05)
        engine.load_weights(other / "model.safetensors", 2)
        assert len(engine.score(random_prompts(1)[0])) == (not alone)
        if not alone:
            assert {done.spans for done in run(engine, requests_for(random_prompts(4))).values()} == {((2, 0, 12),)}
        assert not engine.wants_weights
        proxy.unavailable = False
        while not engine.wants_weights:
            time.sleep(0.05)
        engine.load_weights(other / "model.safetensors", 2)
        assert f"the server {proxy.url} is well again" in caplog.text
        assert len(engine.score(random_prompts(1)[0])) == 1 + (not alone)
        requests = requests_for(random_prompts(4))
        for done in run(engine, requests).values():
            assert done.spans == ((2, 0, 12),)
            assert abs(done.logprobs - full_forward_logprobs(other, requests[done.id], done.tokens)).max() < 1e-4
    finally:
        engine.close()
        proxy.cut()


def test_a_request_whose_connection_has_fallen_silent_ends_when_it_is_aborted(
    model: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The allocator aborts work without progress, and gives its producer nothing more until that is returned."""
    monkeypatch.setattr(server_engine, "ABORT_S", 1.0)
    monkeypatch.setattr(server_engine, "LOOK_S", 1000.0)  # no look finds the fault
    proxy = Relay(shared_server(model).url)
    engine = engine_for(model, proxy.url)
    try:
        engine.submit(requests_for(random_prompts(1), max_tokens=3000)[0])
        while not engine.progress()[0]:
            engine.step()
        proxy.drop_connections()
        engine.abort([0])
        (done,) = run(engine, []).values()
        assert done.finish == "error"
        assert f"the server {proxy.url} has not ended it 1 s after its abort" in done.error
        assert run(engine, requests_for(random_prompts(1)))[0].finish == "length"
    finally:
        engine.close()
        proxy.cut()


def test_the_only_server_is_waited_for_and_taken_back_when_it_falls_silent_in_an_update(
    model: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    proxy = Relay(shared_server(model).url)
    engine = engine_for(model, proxy.url, progress_s=4)
    (replica,) = engine._replicas
    post = replica.server._post

    async def vanish_in_the_update(route, *arguments):
        proxy.silent |= route == "update_weights"
        return await post(route, *arguments)

    try:
        with monkeypatch.context() as patched:
            patched.setattr(server_client, "ANSWER_S", 3.0)
            patched.setattr(replica.server, "_post", vanish_in_the_update)
            engine.load_weights(model / "model.safetensors", 1)  # which may take ten minutes if the server answers
        assert f"the server {proxy.url} cannot be reached" in caplog.text
        engine.step()  # the time in the update does not count as waiting for a server
        proxy.silent = False
        while not engine.wants_weights:
            time.sleep(0.05)
        engine.load_weights(model / "model.safetensors", 1)
        assert run(engine, requests_for(random_prompts(1)))[0].spans == ((1, 0, 12),)
    finally:
        engine.close()
        proxy.cut()


def test_a_step_ends_although_the_server_is_faster_than_this_thread(
    model: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    engine = engine_for(model, shared_server(model).url)
    take = engine._take

    def take_slowly(timeout_s: float) -> None:
        time.sleep(0.01)
        take(timeout_s)

    monkeypatch.setattr(engine, "_take", take_slowly)
    try:
        for request in requests_for(random_prompts(8, longest=6), max_tokens=300):
            engine.submit(request)
        while not any(engine.progress().values()):
            assert engine.step() == []
    finally:
        engine.close()


def test_a_temperature_that_vllm_would_change_or_refuse_ends_that_request_only(model: Path) -> None:
    engine = engine_for(model, shared_server(model).url)
    try:
        requests = [
            Request(id=id, prompt_tokens=random_prompts(1)[0], max_tokens=4, temperature=temperature)
            for id, temperature in enumerate([0.001, 0.01, 2.0, 2.5])
        ]
        completions = run(engine, requests)
        assert [completions[id].finish for id in range(4)] == ["error", "length", "length", "error"]
        assert "temperature = 2.5; vLLM samples at 0.01 .. 2" in completions[3].error
    finally:
        engine.close()


def test_an_update_that_the_server_refuses_leaves_it_running_with_what_it_had(
    model: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    broken = tmp_path / "broken.safetensors"
    broken.write_bytes(b"no tensors")
    engine = engine_for(model, shared_server(model).url)
    try:
        engine.load_weights(model / "model.safetensors", 1)
        engine.submit(requests_for(random_prompts(1), max_tokens=2000)[0])
        while engine.progress()[0] == 0:
            engine.step()
        with monkeypatch.context() as patched:  # as if the server saw another file than the producer
            patched.setattr(server_engine, "check_weights_file", lambda shapes, path: None)
            with pytest.raises(WeightsError, match="answers update_weights with status 500"):
                engine.load_weights(broken, 2)
        assert engine.version == 1
        so_far = engine.progress()[0]
        while engine.progress()[0] < so_far + 50:
            engine.step()
        engine.abort([0])
        (done,) = run(engine, []).values()
        assert done.spans == ((1, 0, len(done.tokens)),)
        engine.load_weights(model / "model.safetensors", 3)
        assert run(engine, requests_for(random_prompts(1)))[0].spans == ((3, 0, 12),)
    finally:
        engine.close()


def test_a_server_whose_producer_was_killed_during_an_update_serves_the_next_one(model: Path) -> None:
    url = shared_server(model).url
    for route in ("pause?mode=keep", "start_weight_update"):
        urllib.request.urlopen(f"{url}/{route}", data=b"", timeout=30).close()
    engine = engine_for(model, url)
    try:
        engine.load_weights(model / "model.safetensors", 1)
        assert run(engine, requests_for(random_prompts(1)))[0].spans == ((1, 0, 12),)
    finally:
        engine.close()


def test_a_server_that_stands_still_is_named(model: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server_client, "ANSWER_S", 3.0)
    monkeypatch.setattr(server_engine, "GIVE_UP_S", 2.0)
    served = shared_server(model)
    engine = engine_for(model, served.url, progress_s=2)
    os.killpg(served.process.pid, signal.SIGSTOP)
    try:
        with pytest.raises(ModelError, match=f"the server {served.url} cannot be reached: ReadTimeout"):
            run(engine, requests_for(random_prompts(2)))
    finally:
        os.killpg(served.process.pid, signal.SIGCONT)
        engine.close()


def test_a_server_with_too_short_sequences_is_refused(model: Path) -> None:
    with pytest.raises(ModelError, match=r"at most 6000 tokens, 6001 are needed: .*--max-model-len"):
        engine_for(model, shared_server(model).url, max_length=LONGEST + 1)


def test_a_server_without_the_routes_for_training_is_refused_with_what_it_lacks(model: Path, tmp_path: Path) -> None:
    threads = set(threading.enumerate())
    with vllm_serve(model, tmp_path / "log", dev_mode=False) as served:
        with pytest.raises(ModelError, match=f"the server {served.url} has no route .*VLLM_SERVER_DEV_MODE=1"):
            engine_for(model, served.url)
        assert not [thread for thread in set(threading.enumerate()) - threads if thread.name == "vllm-servers"]
        served.kill()
        with pytest.raises(ModelError, match=f"the server {served.url} cannot be reached"):
            engine_for(model, served.url)


def test_a_server_teaches_what_the_same_model_beside_the_learner_does(arithmetic: Served) -> None:
    scores = []
    for teacher in (arithmetic.url, str(ARITHMETIC)):
        given = ["--learner.loss=distill", f"--learner.teacher={teacher}", "--learner.teacher_top_k=5"]
        found = teacher_of(load_config(CONFIG, given))
        rows = [sample(tokens % 20, 4, i) for i, tokens in enumerate(random_prompts(6, shortest=8))]
        scores.append(list(found.scores(pack(rows, 50))))
    assert len(scores[0]) == len(scores[1]) > 1
    for served, local in zip(*scores, strict=True):
        torch.testing.assert_close(served.sampled, local.sampled, atol=1e-4, rtol=1e-4)
        torch.testing.assert_close(served.logprobs, local.logprobs, atol=1e-4, rtol=1e-4)
        assert (served.tokens == local.tokens).float().mean() > 0.95  # but for ties


@forks.quick_start(vllm=True)
def test_the_doctor_generates_on_a_server_and_leaves_its_version_as_it_is(arithmetic: Served) -> None:
    def ask(route: str, body: bytes | None = None) -> bytes:
        request = urllib.request.Request(f"{arithmetic.url}/{route}", body, {"content-type": "application/json"})
        with urllib.request.urlopen(request) as answer:
            return answer.read()

    ask("update_weight_version", b'{"new_version": "of no run"}')  # like that of a new server
    finding = trial(load_config(CONFIG, ["producer.engine=vllm-server", f'producer.servers=["{arithmetic.url}"]']))
    assert (finding.result, finding.found.startswith("vllm-server generated 8 tokens")) == ("ok", True), finding
    assert b"of no run" in ask("weight_info")


@pytest.mark.essential
def test_a_run_continues_when_its_only_server_is_replaced_and_ends_with_a_sentence_when_it_stays_away(
    arithmetic: Served, tmp_path: Path
) -> None:
    proxy = Relay(arithmetic.url)
    settings = {"producer__engine": "vllm-server", "producer__servers": f'["{proxy.url}"]', "producer__slots": "32"}
    settings |= {"allocation__max_lag": "0", "eval__prompts": "8"}
    given = steady(tmp_path, run__steps="1000000", run__restarts="0", stream__progress_s="30", **settings)
    with vllm_serve(ARITHMETIC, tmp_path / "log") as doomed, ExitStack() as stack:
        proxy.lead_to(doomed.url)
        running = stack.enter_context(started(["run", str(CONFIG), "--plain", *given], tmp_path / "out", vllm=True))
        wait_for_status(given, lambda status: status.step >= 2)
        doomed.kill()
        step = wait_for_status(given, lambda status: True).step
        proxy.lead_to(arithmetic.url)
        wait_for_status(given, lambda status: status.step >= step + 3)
        proxy.cut()
        assert running.wait(100) == 1
    log = (tmp_path / "run" / "logs" / "producer-0.log").read_text()
    assert f"the server {proxy.url} is well again and is taken back" in log
    assert "there has been no server for 15 s" in (tmp_path / "out").read_text()
    content = report(tmp_path)
    assert content["ledger_conserved"]
    assert max(batch["stats"]["mismatch"] for batch in content["history"]["steps"]) < 1e-4


def test_requests_advance_only_at_a_server_that_computes(model: Path) -> None:
    with closing(engine_for(model, shared_server(model).url, slots=1)) as engine:
        server = engine._replicas[0].server

        def advancing() -> set[int]:
            engine.step()
            engine._call(server.load)
            return engine.advancing()

        with engine._paused(server):
            for request in requests_for(random_prompts(2), max_tokens=5000):
                engine.submit(request)
            while advancing():
                pass
        while not (ids := advancing()):
            pass
        assert ids == {0, 1}
