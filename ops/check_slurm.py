"""Submits the files of ops/slurm to a real SLURM, with the arithmetic example on CPUs: `make test-slurm`.

Debian's controller and three nodes run on the loopback interface of a network namespace, and end with this program.
Each node claims 64 CPUs and eight GPUs, so the files are submitted as they are. In every job a producer and a rank are
killed, and the time limit comes: the job must be queued again and finish the run. This needs root.
"""

from __future__ import annotations

import json
import os
import re
import secrets
import signal
import stat
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

ROOT = Path(__file__).parents[1]
TIMEOUT_S = 150
SETTINGS = """
ClusterName=test
SlurmctldHost=localhost(127.0.0.1)
SlurmUser=root
AuthInfo=socket={0}/munge.socket,cred_expire=5
StateSaveLocation={0}/state
SlurmdSpoolDir={0}/spool-%n
SlurmctldPidFile={0}/slurmctld.pid
SlurmdPidFile={0}/slurmd-%n.pid
SlurmctldLogFile={0}/slurmctld.log
SlurmdLogFile={0}/slurmd-%n.log
MailProg=/bin/true
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
SelectType=select/cons_tres
SchedulerParameters=bf_interval=2
SlurmdParameters=config_overrides
GresTypes=gpu
NodeName=node[1-3] NodeHostname=localhost NodeAddr=127.0.0.1 Port=[7001-7003] CPUs=64 RealMemory=500000 Gres=gpu:8
PartitionName=all Nodes=ALL Default=YES
"""


def call(*command: object) -> str:
    done = subprocess.run([str(word) for word in command], capture_output=True, text=True, check=False)
    if done.returncode:
        raise RuntimeError(f"{command[0]} ended with status {done.returncode}: {done.stderr.strip()}")
    return done.stdout.strip()


def wait_until(what: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT_S
    while time.monotonic() < deadline:
        with suppress(RuntimeError):  # of a program that does not answer yet
            if condition():
                print(f"   {what}", flush=True)
                return
        time.sleep(1)  # other programs, which can only be asked
    raise TimeoutError(f"not within {TIMEOUT_S} s: {what}")


def start_slurm(folder: Path) -> None:
    call("ip", "link", "set", "lo", "up")
    call("ip", "address", "add", "127.0.0.2/8", "dev", "lo")  # with 127.0.0.1 alone, glibc resolves nothing for SLURM
    call("hostname", "localhost")
    (folder / "slurm.conf").write_text(SETTINGS.format(folder))
    for number in range(8):
        os.mknod(folder / f"gpu{number}", stat.S_IFCHR | 0o666, os.stat(os.devnull).st_rdev)
    (folder / "gres.conf").write_text(f"Name=gpu File={folder}/gpu[0-7]\n")
    (folder / "munge.key").touch(0o600)
    (folder / "munge.key").write_bytes(secrets.token_bytes(128))
    os.environ["SLURM_CONF"] = str(folder / "slurm.conf")
    files = [f"--{kind}-file={folder}/munge.{kind}" for kind in ("key", "log", "pid", "seed")]
    call("munged", f"--socket={folder}/munge.socket", *files)
    call("slurmctld")
    for node in ("node1", "node2", "node3"):
        call("slurmd", "-N", node)
    wait_until(f"{call('sinfo', '--version')} has three idle nodes", lambda: call("sinfo", "-ho", "%D %t") == "3 idle")


def last_process(*words: str) -> int:
    """Return the youngest process of this namespace with these words in its command line."""
    return int(call("pgrep", "--newest", "--full", ".*".join(words)))


def check(script: str, folder: Path, *, keys: bool) -> None:
    print(f"== {script}", flush=True)
    folder.mkdir()
    os.chdir(folder)
    file = folder / "run.toml"
    text = (ROOT / "examples" / "arithmetic.toml").read_text().replace('"arithmetic/', f'"{ROOT}/examples/arithmetic/')
    file.write_text(text := text.replace("steps = 170", "steps = 100000"))
    call("gvm-stream", "keys", "create", "keys")
    export = f"--export=ALL,RUN_FILE={file},KEYS=keys,LEARNER_GPUS=2,PRODUCERS=2,ALLOCATOR=localhost"

    def status() -> Any:  # noqa: ANN401
        return json.loads(call("gvm-stream", "status", file, "--json", *["--stream.keys=keys"] * keys))

    def producers() -> set[str]:
        return {peer["name"] for peer in status()["peers"] if peer["role"] == "producer"}

    def trains(what: str, count: int = 2) -> int:
        wait_until(what, lambda: len(producers()) == count)
        step = status()["step"]
        wait_until(f"it trains beyond batch {step}", lambda: status()["step"] > step + 2)
        return int(status()["step"])

    def job(field: str) -> str:
        return str(re.findall(rf"\b{field}=(\S+)", call("scontrol", "show", "job", number))[0])

    number = call("sbatch", "--parsable", export, ROOT / "ops" / "slurm" / script)
    trains("the job runs with two producers")
    os.kill(victim := last_process("gvm_stream producer"), signal.SIGKILL)
    wait_until("a killed producer is replaced", lambda: last_process("gvm_stream producer") > victim)
    wait_until("it has joined", lambda: (folder / f"slurm-{number}.out").read_text().count("has joined") >= 4)
    os.kill(last_process("python.* -m gvm_stream.learner"), signal.SIGKILL)
    step = trains("a rank is killed")
    if keys:
        array = call("sbatch", "--parsable", "--array=0-0", export, ROOT / "ops" / "slurm" / "producers.sbatch")
        wait_until("a producer of an array has joined", lambda: f"array-{array}-0" in producers())
    call("scontrol", "update", f"JobId={number}", "TimeLimit=10")  # the signal comes ten minutes before the end
    wait_until("at its time limit the job is queued again", lambda: job("Restarts") == "1")
    report = folder / "runs" / "arithmetic" / "report.json"
    stopped = json.loads(report.read_text())
    assert (stopped["outcome"], stopped["steps"] >= step) == ("interrupted", True)
    file.write_text(text.replace("steps = 100000", f"steps = {stopped['steps'] + 10}"))
    call("scontrol", "update", f"JobId={number}", "TimeLimit=60")
    wait_until("the job is completed", lambda: job("JobState") == "COMPLETED")
    wait_until("no job is left", lambda: not call("squeue", "--noheader"))
    ended = json.loads(report.read_text())
    assert (ended["outcome"], ended["ledger_conserved"]) == ("finished", True)
    assert [batch["step"] for batch in ended["history"]["steps"]] == list(range(stopped["steps"] + 10))
    print(f"   the run went on from batch {stopped['steps']} and finished", flush=True)


def main() -> None:
    if os.getppid() != 1 or os.getpid() != 2:  # the shell is the first process there, which collects ended daemons
        apart = ("--net", "--uts", "--pid", "--fork", "--mount-proc", "--kill-child")
        os.execvp("unshare", ["unshare", *apart, "bash", "-c", '"$@"; exit', "-", sys.executable, *sys.argv])
    os.environ["PATH"] = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"], "/usr/sbin"])
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        folder.chmod(0o755)
        try:
            start_slurm(folder)
            for script in sys.argv[1:] or ["one_node.sbatch", "two_kinds_of_nodes.sbatch"]:
                check(script, folder / script, keys=script != "one_node.sbatch")
        except BaseException:
            for log in sorted([*folder.glob("slurm*.log"), *folder.glob("*/slurm-*.out")]):
                print(f"--- {log.name}", *log.read_text().splitlines()[-15:], sep="\n")
            raise
    print("the SLURM files are well")


if __name__ == "__main__":
    main()
