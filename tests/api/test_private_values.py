"""Nothing that a script's functions hold is in the run directory, and only its user can load them."""

import os
import re
import shutil
import stat
import tempfile

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from gvm_stream.api.calls import call_of
from gvm_stream.api.functions import save_functions
from gvm_stream.api.staging import InputFiles, staging_folder
from gvm_stream.broker.fingerprints.fingerprint import OTHER_KEY, Fingerprint
from gvm_stream.broker.fingerprints.objects import functions_fingerprint
from gvm_stream.broker.fingerprints.sources import source_fingerprint
from gvm_stream.common import credentials
from gvm_stream.common.user_code import NotImportable, forget_imports, import_path, require_variables
from gvm_stream.errors import ConfigError
from tests.support.doubles import mounted

IN_HOME = ".local/state/gvm-stream/functions"
WAYS = [
    "X = VALUE\ndef f(): return X",
    "def f(): return VALUE",
    "def f(x=VALUE): return x",
    "f = (lambda x: lambda: x)(VALUE)",
    "import functools\nf = functools.partial(str, VALUE)",
    "class F:\n    def __init__(self, x): self.x = x\n    def __call__(self): return self.x\nf = F(VALUE)",
    "X = {VALUE: 1, 'a': 2}\ndef f(): return X['a'] and VALUE",
    "X = {VALUE: 1}\ndef f():\n    X[VALUE] += 1\n    return VALUE",
    "import random\nX = {VALUE: random.Random()}\ndef f(): return X[VALUE] and VALUE",
]


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    for name in ("home", "tmp"):
        (tmp_path / name).mkdir()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.delenv("XDG_STATE_HOME")
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "tmp"))
    monkeypatch.setattr(credentials, "_held", credentials.HeldSecrets(set(), set()))
    return tmp_path / "home"


def function(value, way=WAYS[0]):
    exec(way.replace("VALUE", repr(value)), names := {"__name__": "__main__"})
    return names["f"]


def save(file, value, way=WAYS[0]):
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_bytes(save_functions({"f": function(value, way)}).source)
    forget_imports()
    return f"{file}:f"


def kept(home):
    return sorted((home / IN_HOME).glob("*-*"))


@pytest.mark.parametrize("way", WAYS)
@settings(max_examples=5, suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow])
@given(value=st.text("ghijk ,:", min_size=1).map("pw{}".format))
def test_a_value_reaches_the_function_and_nothing_that_a_run_records(tmp_path, way, value):
    path = save(tmp_path / "saved.py", value, way)
    assert import_path(path)() == value
    record = call_of({"verifier.function": path}, "", tmp_path)
    assert value not in (tmp_path / "saved.py").read_text() + repr(record.reward)


def test_the_files_are_for_the_user_alone_whatever_the_umask(tmp_path, home):
    before = os.umask(0)
    try:
        save(tmp_path / "saved.py", "1234")
    finally:
        os.umask(before)
    assert {stat.S_IMODE(path.stat().st_mode) for path in (home / ".local").rglob("*")} == {0o700, 0o600}


def test_another_user_is_told_which_file_is_missing_and_can_use_a_copy(tmp_path, home, monkeypatch):
    path = save(tmp_path / "saved.py", "1234")
    monkeypatch.setenv("HOME", str(tmp_path / "other"))
    files, folder = kept(home), tmp_path / "other" / IN_HOME
    either = "|".join(file.name for file in files)
    lacks = f"the run lacks the functions of {tmp_path}/saved.py, .* ({either}) and ({either}) in {folder}"
    with pytest.raises(ConfigError, match=lacks):
        require_variables({"function": path})
    assert source_fingerprint([path]) == Fingerprint(unknown={"the functions of saved.py (which this user lacks)"})
    folder.mkdir(parents=True)
    for file in files:
        (folder / file.name).write_bytes(file.read_bytes().replace(b"1234", b"4321"))
    with pytest.raises(NotImportable, match=lacks):
        import_path(path)
    for file in files:
        shutil.copy(file, folder)
    assert import_path(path)() == "1234"


def test_another_user_cannot_test_a_guess_against_what_a_run_records(tmp_path, monkeypatch):
    def recorded():
        saved = save_functions({"f": function("1234")})
        (tmp_path / "saved.py").write_bytes(saved.source)
        call = call_of({"verifier.function": "saved.py:f"}, saved.checksum, tmp_path)
        names = re.findall(r"(\w{32})-", saved.source.decode())
        return call.reward, {*names, call.code, *call.reward.parts.values()}

    (first, checksums), (_, again) = recorded(), recorded()
    monkeypatch.setenv("HOME", str(tmp_path / "other"))
    other, guessed = recorded()
    assert (again, checksums & guessed) == (checksums, set())
    assert (other.changed(first), other.uncertain(first)) == ([], [OTHER_KEY])


def test_nor_against_the_checksum_of_a_private_file_that_a_reward_reads(tmp_path, monkeypatch):
    (tmp_path / "reward.py").write_text("PIN = open('pin.txt').read()")
    (tmp_path / "pin.txt").write_text("1234")
    (tmp_path / "pin.txt").chmod(0o600)
    first = source_fingerprint(["reward.py:f"])
    monkeypatch.setenv("HOME", str(tmp_path / "other"))
    assert source_fingerprint(["reward.py:f"]).parts["pin.txt"] != first.parts["pin.txt"]


def test_a_change_is_noticed_also_since_an_earlier_release(tmp_path):
    (earlier := Fingerprint()).add(functions_fingerprint({"f": function("1234")})[0])
    same, other = (source_fingerprint([save(tmp_path / "saved.py", value)]) for value in ("1234", "4321"))
    assert (same.changed(earlier), same.uncertain(earlier)) == ([], [])
    assert other.changed(earlier) == other.changed(same) == [*same.parts]


def test_an_unusable_home_leaves_the_temporary_folder_also_for_later(tmp_path, home, caplog):
    (home / ".local").touch()
    path = save(tmp_path / "saved.py", "1234")
    assert f"they are in {tmp_path}/tmp/gvm-stream-functions-" in caplog.text
    first = source_fingerprint([path])
    (home / ".local").unlink()
    assert import_path(path)() == "1234"
    assert source_fingerprint([save(tmp_path / "again.py", "1234")]) == first


@pytest.mark.parametrize("options", ["ro", "size=16k"])
def test_a_read_only_or_full_home_leaves_the_temporary_folder(tmp_path, home, options):
    with mounted(home, options):
        assert import_path(save(tmp_path / "saved.py", "a" * 100_000))() == "a" * 100_000
        assert not any((home / IN_HOME).glob(".*"))


def test_a_call_without_a_private_folder_is_refused(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", os.devnull)
    (open_to_all := tmp_path / "tmp" / f"gvm-stream-functions-{os.geteuid()}").mkdir()
    open_to_all.chmod(0o777)
    with pytest.raises(ConfigError, match=r"is open to other users .* expected XDG_STATE_HOME"):
        save(tmp_path / "saved.py", "1234")
    assert not any(open_to_all.iterdir())


def test_equal_functions_take_the_space_once(tmp_path, home):
    for name in ("a.py", "b.py"):
        save(tmp_path / name, "1234")
    assert [file.stat().st_nlink for file in kept(home)] == [2] * 4


def test_a_refused_call_leaves_only_the_functions_that_the_run_had(tmp_path, home):
    path, before = save(tmp_path / "run" / "inputs" / "rewards.py", "1234"), kept(home)
    with staging_folder(tmp_path / "run") as staging:
        save(staging / "rewards.py", "1234")
    assert kept(home) == before
    with staging_folder(tmp_path / "run") as staging:
        save(staging / "rewards.py", "4321")
        (inputs := InputFiles(tmp_path / "run")).take(staging)
    assert len(kept(home)) == 4
    inputs.undo()
    assert (kept(home), import_path(path)()) == (before, "1234")


def test_a_finished_run_takes_the_functions_that_it_lacks(tmp_path, home):
    path = save(tmp_path / "run" / "inputs" / "rewards.py", "1234")
    shutil.rmtree(home / IN_HOME)
    with staging_folder(tmp_path / "run") as staging:
        save(staging / "rewards.py", "1234")
        (inputs := InputFiles(tmp_path / "run")).take(staging)
    inputs.keep_lacking_functions()
    inputs.undo()
    assert import_path(path)() == "1234"


@pytest.mark.parametrize(
    ("way", "value"),
    [
        *((way, "sk-made7Up3Key9abc") for way in WAYS),
        ("PASSWORD = VALUE\ndef f(): return PASSWORD", "hunter 2 again"),
        ("LOGIN = {'password': VALUE}\ndef f(): return LOGIN['password']", "hunter 2 again"),
    ],
)
def test_a_secret_that_a_function_quotes_is_hidden_in_logs_and_errors_but_results_stay(tmp_path, way, value):
    said = f"got {import_path(save(tmp_path / 'saved.py', value, way))()}."
    assert (credentials.hidden(said), credentials.without_values(said)) == ("got ***.", said)
