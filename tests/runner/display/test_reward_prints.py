"""What reward functions print, in the progress display."""

from gvm_stream.runner.display.progress import ExtraOutput, Progress
from gvm_stream.runner.display.reward_prints import MAX_LINES, RewardPrints
from tests.support.report_samples import CONFIG


def append(run, content, producer="p"):
    path = run / "logs" / f"rewards-{producer}.log"
    path.parent.mkdir(exist_ok=True)
    with path.open("ab") as file:
        file.write(content)
    return path


def test_new_lines_are_shown_once_and_whole_through_a_rotation(tmp_path):
    path = append(tmp_path, b"before the resume\n")
    prints = RewardPrints(tmp_path)
    append(tmp_path, b"one\ntw")
    assert prints.take() == ["one"]
    append(tmp_path, b"o\n").rename(f"{path}.1")
    append(tmp_path, b"three\n")
    append(tmp_path, b"four\nfive", "q")
    assert prints.take() == ["two", "three", "four"]
    assert prints.take(last=True) == ["five"]


def test_of_a_flood_the_newest_lines_are_shown(tmp_path):
    prints = RewardPrints(tmp_path)
    append(tmp_path, b"".join(b"%d\n" % i for i in range(100_000)))
    note, *lines = prints.take()
    assert "rewards-*.log" in note
    assert lines == [str(i) for i in range(100_000 - MAX_LINES, 100_000)]
    append(tmp_path, b"x" * 100_000)
    assert len("".join(prints.take())) < 2000
    assert prints.take(last=True) == []


def test_prints_are_plain_text_and_shown_only_on_request(tmp_path, capsys):
    for wanted in False, True:
        with Progress(CONFIG, tmp_path, plain=True, extra=ExtraOutput(prints=wanted)):
            append(tmp_path, b"[red]a\x1b[2J\n\xff")
        assert capsys.readouterr().out.splitlines()[1:] == [r"[red]a\u001b[2J", "\ufffd"] * wanted
