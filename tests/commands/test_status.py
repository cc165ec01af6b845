"""`gvm-stream status`: what it prints, and what becomes of it where nobody answers."""

from __future__ import annotations

import json
import math
import os
import subprocess
import sys
from functools import partial
from pathlib import Path

import msgspec
import pytest
import trio

from gvm_stream.commands.cli import main
from gvm_stream.commands.watch.commands import stream_of
from gvm_stream.commands.watch.status import ask, observer
from gvm_stream.config import StreamSection
from gvm_stream.config.file import written
from gvm_stream.errors import ConfigError
from gvm_stream.runner.display import terminal
from gvm_stream.runner.display.status_view import picture
from gvm_stream.stream.protocol.link import open_link
from gvm_stream.stream.protocol.messages import Hello, Refused, Status, StatusRequest, ToPeer, Wait, Welcome
from tests.support.command_line import error_of, gvm
from tests.support.doubles import ScriptedAllocator, local_stream, scripted_allocator
from tests.support.report_samples import CONFIG as SETTINGS
from tests.support.report_samples import report
from tests.support.status_samples import STATS, new_run, peer, status
from tests.support.stream_processes import CONFIG

WELCOME = Welcome(run="arithmetic", next_step=34, settled=34, weights=None)


def printed(sample: Status, width: int = 80) -> str:
    console = terminal.PlainConsole(width=width, color_system=None)
    with console.capture() as capture:
        console.print(picture(sample))
    return capture.get()


async def asked(
    stream: StreamSection, *arguments: str, answers: tuple[ToPeer, ...]
) -> subprocess.CompletedProcess[str]:
    """`gvm-stream status` against an allocator that says these things, one to a message."""

    async def answer(allocator: ScriptedAllocator) -> None:
        for message in answers:
            await allocator.receive()
            allocator.say(message)

    done: list[subprocess.CompletedProcess[str]] = []
    async with scripted_allocator(stream) as allocator, trio.open_nursery() as nursery:
        nursery.start_soon(answer, allocator)
        done.append(await trio.to_thread.run_sync(partial(status_command, stream.address, *arguments)))
        nursery.cancel_scope.cancel()
    return done[0]


def status_command(address: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "gvm_stream", "status", "--address", address, *arguments],
        capture_output=True,
        text=True,
        timeout=60,
        env={**os.environ, "FORCE_COLOR": ""},
        check=False,
    )


async def test_the_command_asks_as_an_observer_and_prints_without_colour_where_there_is_no_terminal() -> None:
    done = await asked(local_stream(), answers=(WELCOME, status()))
    assert done.returncode == 0, done.stderr
    assert "run arithmetic: training" in done.stdout
    assert "\x1b" not in done.stdout
    assert max(map(len, done.stdout.splitlines())) <= 80


async def test_json_is_the_message_itself() -> None:
    done = await asked(local_stream(), "--json", answers=(WELCOME, status()))
    assert msgspec.json.decode(done.stdout, type=Status) == status()


async def test_what_others_have_named_is_shown_as_it_is_written_and_changes_no_terminal() -> None:
    name = "\x1b[31m[red]\n:smile:\x9b 日本 👩‍💻"
    sample = status(run=name, peers=(peer("producer", name),), waits=(Wait(who="run", what=name, seconds=1),))
    done = await asked(local_stream(), answers=(WELCOME, sample))
    assert done.stdout.count(r"\u001b[31m[red]\n:smile:\u009b 日本 👩‍💻") == 2
    assert r"producer \u001b[31m[red]" in done.stdout
    assert done.stdout.replace("\n", "").translate({0x1B: None, 0x9B: None}) == done.stdout.replace("\n", "")
    done = await asked(local_stream(), "--json", answers=(WELCOME, sample))
    assert "\x9b" not in done.stdout
    assert msgspec.json.decode(done.stdout, type=Status) == sample


async def test_numbers_that_are_not_finite_are_null_in_json() -> None:
    done = await asked(local_stream(), "--json", answers=(WELCOME, status(price=math.nan)))
    assert json.loads(done.stdout)["price"] is None


async def test_a_refusal_is_one_sentence() -> None:
    done = await asked(local_stream(), answers=(Refused(reason="it uses protocol 2, the allocator 3"),))
    assert done.returncode == 1
    assert done.stderr.startswith("error: ")
    assert done.stderr.endswith("it uses protocol 2, the allocator 3\n")


def test_nobody_there_is_one_sentence_with_the_address() -> None:
    address = local_stream().address
    done = status_command(address)
    assert done.returncode == 1
    assert done.stderr == f"error: no allocator has answered at {address} within 5 s\n"


@pytest.mark.parametrize("command", ["status", "top"])
def test_an_address_that_is_none_is_a_wrong_configuration(command: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main([command, "--address", "localhost"]) == 2
    assert 'stream.address = "localhost" must look like tcp://HOST:PORT' in capsys.readouterr().err


async def test_the_question_is_hello_then_status() -> None:
    stream, asked_for = local_stream(), []

    async def answer(allocator: ScriptedAllocator) -> None:
        for message in (WELCOME, status()):
            asked_for.append(await allocator.receive())
            allocator.say(message)

    async with scripted_allocator(stream) as allocator, trio.open_nursery() as nursery:
        nursery.start_soon(answer, allocator)
        async with open_link(stream, role="observer", name=observer("x"), shared_config={}, timeout_s=60) as link:
            assert await ask(link, stream.address) == status()
    hello, request = asked_for
    assert isinstance(hello, Hello)
    assert hello.role == "observer"
    assert isinstance(request, StatusRequest)


@pytest.mark.parametrize("sample", [status(), new_run()], ids=["training", "new"])
def test_every_view_fits_80_columns(sample: Status) -> None:
    assert max(map(len, printed(sample).splitlines())) <= 80


def test_long_names_and_waits_stay_within_80_columns_and_nothing_that_is_waited_for_is_lost() -> None:
    what = "producer " + "x" * 60 + " to return 128 rollouts that made no progress"
    sample = status(
        peers=(peer("producer", "x" * 70, version=12_345, versions_behind=12, in_flight=1024, credits=1024),),
        waits=(Wait(who="run", what=what, seconds=86_400 * 3),),
    )
    text = printed(sample)
    assert max(map(len, text.splitlines())) <= 80
    assert "".join(what.split()) in "".join(text.split())


def test_processes_in_trouble_come_first_and_say_what_is_wrong() -> None:
    peers = (
        peer("producer", "well"),
        peer("producer", "behind", version=30, versions_behind=4),
        peer("producer", "gone", connected=False),
    )
    rows = [row for row in printed(status(peers=peers)).splitlines() if row.startswith("producer")]
    assert [row.split()[1] for row in rows] == ["gone", "behind", "well"]
    assert "cut off" in rows[0]
    assert "30 (-4)" in rows[1]


def test_the_run_itself_is_the_first_to_wait_then_the_longest() -> None:
    waits = [Wait(who=f"producer p{i}", what="work", seconds=i) for i in range(3)]
    text = printed(status(waits=(*waits, Wait(who="run", what="rollouts", seconds=0.5))))
    found = [line.split("  ")[0] for line in text.partition("waits\n")[2].splitlines()]
    assert found == ["run", "producer p2", "producer p1", "producer p0"]


def test_tokens_show_where_they_went_largest_first() -> None:
    text = printed(status(tokens={"generated": 1000, "trained": 250, "zero_signal": 750, "stale": 0}))
    rows = [line.split() for line in text.splitlines() if line.endswith(("250", "750"))]
    assert [(row[0], row[-2]) for row in rows] == [("zero", "75%"), ("trained", "25%")]
    assert "stale" not in text


def test_lengths_and_a_likely_fault_are_shown() -> None:
    last = msgspec.structs.replace(STATS, response_tokens=61.2, cut_share=0.125, unsolved_groups=9)
    text = printed(status(last_step=last, diagnosis="all is cut off"))
    assert "61 tokens, 12% truncated; 9 of 32 prompts without success" in text
    assert "all is cut off" in text


def test_a_broken_account_and_faults_are_reported() -> None:
    assert "conserved" in printed(status())
    text = printed(status(conserved=False, expired=3, duplicates=2, refused=1))
    assert "NOT CONSERVED; 3 expired, 2 reported twice, 1 refused" in text


@pytest.mark.parametrize(
    ("seconds", "text"),
    [
        (0.3, "0.3 seconds"),
        (9.96, "10 seconds"),
        (59.4, "59 seconds"),
        (61, "1 minute and 1 second"),
        (3_670, "1 hour and 1 minute"),
        (90_000, "1 day and 1 hour"),
    ],
)
def test_durations_are_in_units_that_people_read(seconds: float, text: str) -> None:
    assert terminal.duration(seconds) == text


def test_rates_are_differences_by_the_runs_clock_and_begin_again_when_it_goes_back() -> None:
    rates, found = terminal.Rates(), []
    for seconds, tokens in ((0, 0), (1, 500), (4, 2000), (2, 1000), (3, 1100)):
        rates.see(status(seconds=seconds, rollouts=seconds, tokens={"generated": tokens}))
        found.append(rates.per_second)
    assert found == [None, (500, 1), (500, 1), None, (100, 1)]


def test_sparklines_scale_to_what_they_show_and_leave_gaps() -> None:
    assert terminal.sparkline([0, 0.5, math.nan, 1], 10) == "▁▅ █"
    assert terminal.sparkline([100, 1, 2], 2) == "▁█"
    assert terminal.sparkline([2, 2], 8) == "▄▄"
    assert terminal.sparkline([math.nan], 8) == ""


def test_the_allocator_is_found_by_configuration_or_address_with_overrides() -> None:
    assert stream_of(None, None, []).address == "tcp://127.0.0.1:5710"
    found = stream_of(None, "tcp://h:1", ["--stream.silence_s=99"])
    assert (found.address, found.silence_s) == ("tcp://h:1", 99)
    assert stream_of(CONFIG, None, ["--stream.address=tcp://h:2"]).address == "tcp://h:2"
    with pytest.raises(ConfigError, match="not both"):
        stream_of(CONFIG, "tcp://h:1", [])


def test_a_reason_for_a_missing_verdict_changes_no_terminal() -> None:
    assert r"because of: \u001b[2J" in printed(status(without_verdict={"\x1b[2J": 3}))


# --- the directory of a run ---


def run_in(folder: Path, **files: StreamSection | dict[str, object]) -> Path:
    """Write config.json and resumed.json with these addresses, and report.json, in the given order."""
    folder.mkdir()
    run = msgspec.structs.replace(SETTINGS.run, dir=f"runs/{folder.name}")
    for second, (name, content) in enumerate(files.items()):
        path = folder / f"{name}.json"
        if isinstance(content, dict):
            path.write_text(json.dumps(content))
        else:
            path.write_bytes(written(msgspec.structs.replace(SETTINGS, run=run, stream=content)))
        os.utime(path, (second, second))
    return folder


async def answered(stream: StreamSection, *arguments: str | Path) -> subprocess.CompletedProcess[str]:
    """`gvm-stream status` while the run "arithmetic" listens at `stream`."""

    async def answer(allocator: ScriptedAllocator) -> None:
        for message in (WELCOME, status()):
            await allocator.receive()
            allocator.say(message)

    async with scripted_allocator(stream) as allocator, trio.open_nursery() as nursery:
        nursery.start_soon(answer, allocator)
        done = await trio.to_thread.run_sync(gvm, "status", *arguments)
        nursery.cancel_scope.cancel()
    return done


@pytest.mark.parametrize("command", ["status", "top"])
@pytest.mark.parametrize("file", ["", "config.json", "report.json"])
def test_a_run_that_has_ended_says_so_with_its_result(
    command: str, file: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    folder = run_in(tmp_path / "a\x1b", config=local_stream(), report=report(outcome="interrupted", reason="\x1b[2J"))
    assert main([command, str(folder / file)]) == 0
    out, err = capsys.readouterr()
    assert r"run a\u001b has ended: interrupted" in out
    assert "The model improved: held-out accuracy went from 0.333 to 0.453" in out
    assert "--resume" in out
    assert "\x1b" not in out
    assert err == ""


def test_the_result_as_json_has_the_names_of_a_status(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["status", str(run_in(tmp_path / "a", config=local_stream(), report=report())), "--json"]) == 0
    found = json.loads(capsys.readouterr().out)
    assert (found["phase"], found["step"], found["accuracy"][0]) == ("finished", 30, [0, 0.333])
    assert found.keys() - set(Status.__struct_fields__) == {"reason"}


async def test_a_resumed_run_is_asked_at_its_new_address_in_spite_of_its_old_report(tmp_path: Path) -> None:
    stream = local_stream()
    folder = run_in(tmp_path / "arithmetic", config=local_stream(), report=report(), resumed=stream)
    assert "run arithmetic: training" in (await answered(stream, folder)).stdout


async def test_another_run_at_the_same_address_is_not_taken_for_this_one(tmp_path: Path) -> None:
    stream = local_stream()
    sentence = error_of(await answered(stream, run_in(tmp_path / "killed", config=stream)), 1)
    assert 'is that of the run "arithmetic", not of "killed"; if the run' in sentence
    done = await answered(stream, run_in(tmp_path / "copied", report=report(), config=stream))
    assert "run copied has ended: finished" in done.stdout
    assert "this is how the run ended last" in done.stderr


async def test_a_configuration_file_is_taken_as_the_plain_argument(tmp_path: Path) -> None:
    stream = local_stream()
    (tmp_path / "a.toml").write_text(f'model.path = "m"\ndata.train = "t"\nstream.address = "{stream.address}"')
    assert "run arithmetic: training" in (await answered(stream, tmp_path / "a.toml")).stdout


def test_a_folder_that_is_no_run_and_two_ways_to_name_a_run_are_refused(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["status", str(tmp_path)]) == main(["top", str(tmp_path), "--address", "tcp://127.0.0.1:1"]) == 2
    first, second = capsys.readouterr().err.splitlines()
    assert "without config.json" in first
    assert "not both" in second
