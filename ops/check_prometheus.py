"""A real Prometheus scrapes a run from separate commands, in which one producer leaves and another is killed.

Every query of the dashboards and alerts must return series, no share may exceed 1, and only the kill may make an alert
pending, up to the run's end and after it. Exit status 1 and the list of what failed otherwise. Takes about a minute,
and needs the programs `prometheus` and `promtool`. Further arguments, as --section.key=value, go to every process.
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import socket
import sys
import tempfile
import time
from pathlib import Path
from typing import Any
from urllib.parse import urlencode
from urllib.request import urlopen

import msgspec
import trio
from dashboards.queries import Query, alerts, of_dashboards, selectors

ROOT = Path(__file__).resolve().parents[1]
PROMETHEUS = ROOT / "ops" / "prometheus"
GRAFANA = ROOT / "ops" / "grafana"
PRODUCERS = ("stays", "leaves", "killed")
PROCESSES = ("allocator", "learner", *PRODUCERS)
EVER = "12h"
RAISED = (
    'count_over_time((ALERTS unless (ALERTS{alertname="GvmDiskFull"}'
    " and on () min_over_time(gvm_disk_free_bytes[9s]) < 5e9)"
    ' unless (ALERTS{alertname="GvmProcessDown", alertstate="pending"}'
    f" and on (instance) max_over_time(scrape_duration_seconds[4s]) >= 1))[{EVER}:1s])"
)
"""All alerts, but for a disk that is nearly full, and for scrapes that time out: they have 1 s here in place of 10, and
vLLM can block for longer."""
RATE_INTERVAL = "15s"
START_S = 600.0
"""Time the run has until it trains and Prometheus sees it."""
HISTORY_S = 5.0
"""How long it is then watched: queries of rates need some samples."""
NOTICED_S = 3.0
"""Time for a heartbeat, a scrape and an evaluation of the rules."""
DEAD_S = 60.0
"""Time in which a kill must show."""
EXAMPLES = ROOT / "examples"
RUN = (
    *(str(EXAMPLES / "arithmetic.toml"), "--eval.prompts=20"),
    "--verifier.weights={exact=1.0}",  # the parts of a reward have a metric
    "--data.heldout=",  # several held-out sets have metrics of their own
    f"--data.heldout_sets.chains.path={EXAMPLES / 'arithmetic' / 'heldout.jsonl'}",
    f"--data.heldout_sets.sums.path={EXAMPLES / 'smollm2' / 'heldout.jsonl'}",
)


async def main(options: argparse.Namespace, overrides: list[str]) -> int:
    first_port = free_ports(len(PROCESSES) + 2)
    ports = {name: port for port, name in enumerate((*PROCESSES, "stream", "web"), first_port)}
    targets = {name: f"127.0.0.1:{ports[name]}" for name in PROCESSES}
    with tempfile.TemporaryDirectory() as scratch:
        folder = options.keep or Path(scratch)
        write_config(folder, list(targets.values()))
        given = [*([options.file] if options.file else RUN), f"--run.steps={options.batches or 100000}", *overrides]
        given += [f"--run.dir={folder / 'run'}", f"--stream.address=tcp://127.0.0.1:{ports['stream']}"]
        prometheus = [
            *("prometheus", f"--config.file={folder / 'prometheus.yml'}", f"--storage.tsdb.path={folder / 'tsdb'}"),
            *(f"--web.listen-address=127.0.0.1:{ports['web']}", "--log.level=warn"),
        ]
        async with trio.open_nursery() as nursery:
            await nursery.start(trio.run_process, prometheus)
            server = Prometheus(f"http://127.0.0.1:{ports['web']}")
            running = {name: await nursery.start(process, name, given, ports[name]) for name in PROCESSES}
            with trio.fail_after(START_S):
                await server.until(f"count(gvm_engine_version >= 0) == {len(PRODUCERS)}")
                await server.until('gvm_learner_batches_total{result="trained"} >= 3')
            await trio.sleep(HISTORY_S)
            failures = await check(server, complete=not options.file)
            for name in ("allocator", "learner", "stays"):
                failures += await lint(targets[name])
            failures += await leave_kill_and_end(server, running, targets["killed"], options.batches)
            failures += await shares_above_one(server)
            nursery.cancel_scope.cancel()
    sys.stderr.writelines(f"{failure}\n" for failure in failures)
    return 1 if failures else 0


async def process(name: str, given: list[str], port: int, task_status: trio.TaskStatus[trio.Process]) -> None:
    """Run one of `PROCESSES`, in a process group of its own."""
    verb = ["producer", f"--name={name}"] if name in PRODUCERS else [name]
    done = await trio.run_process(
        [sys.executable, "-m", "gvm_stream", *verb, *given, f"--metrics.port={port}"],
        env={"OMP_WAIT_POLICY": "PASSIVE", **os.environ},
        start_new_session=True,
        check=False,
        task_status=task_status,
    )
    if done.returncode != {"killed": -signal.SIGKILL, "leaves": 130}.get(name, 0):
        raise SystemExit(f"the process `{name}` ended early, with status {done.returncode}")


async def leave_kill_and_end(
    server: Prometheus, running: dict[str, trio.Process], killed: str, batches: int
) -> list[str]:
    """The alerts that are wrong or missing. `killed` is the address of that producer."""
    await server.until(f"gvm_batches_settled >= {batches // 4}")
    running["leaves"].terminate()
    await running["leaves"].wait()
    await trio.sleep(NOTICED_S)
    await server.until(f"gvm_batches_settled >= {batches // 2}")
    failures = [f"alert {alert} on a healthy run" for alert in await server.query(RAISED)]

    os.killpg(running["killed"].pid, signal.SIGKILL)
    process_down = f'ALERTS{{alertname="GvmProcessDown", instance="{killed}"}}'
    producer_down = 'ALERTS{alertname="GvmProducerDown"}'
    with trio.move_on_after(DEAD_S) as waited:
        await server.until(f"{process_down} and on () {producer_down}")
    failures += ["the killed producer has not raised both of its alerts"] * waited.cancelled_caught

    if not batches:
        running["allocator"].terminate()
    for each in running.values():
        await each.wait()
    await trio.sleep(NOTICED_S)
    if len({alert["metric"]["alertname"] for alert in await server.query(RAISED)}) < 2:
        failures.append("the history lacks the alerts of the kill")
    others = " unless ".join([RAISED, *(f"count_over_time({of}[{EVER}])" for of in (process_down, producer_down))])
    return failures + [f"alert {alert} is not about the kill" for alert in await server.query(others)]


async def shares_above_one(server: Prometheus) -> list[str]:
    """The panels of shares that were ever above 1, and the counters of waits that outran the clock."""
    limits = {
        target["expr"].replace("$run", ".*").replace("$__rate_interval", RATE_INTERVAL): 1 + 1e-6
        for path in GRAFANA.glob("*.json")
        for panel in json.loads(path.read_text())["panels"]
        if panel.get("fieldConfig", {}).get("defaults", {}).get("unit") == "percentunit"
        for target in panel["targets"]
    }
    # Panels cut these off at 1, which must not hide more than a late heartbeat.
    limits |= {f"rate(gvm_{who}_wait_seconds_total[{RATE_INTERVAL}])": 1.3 for who in ("run", "learner", "producer")}
    return [
        f"{found['value'][1]} is no share: {expr}"
        for expr, limit in limits.items()
        for found in await server.query(f"max(max_over_time(({expr})[{EVER}:1s])) > {limit}")
    ]


class Prometheus:
    def __init__(self, address: str) -> None:
        self._address = address

    async def query(self, expr: str, at: float | None = None) -> list[dict[str, Any]]:
        """The series an expression returns now, or at a time."""
        when = {} if at is None else {"time": at}
        return list((await self.get("query", query=expr, **when))["result"])

    async def until(self, expr: str) -> None:
        """Wait until an expression returns something; Prometheus cannot tell us itself."""
        while True:
            try:
                if await self.query(expr):
                    return
            except OSError:  # it does not listen yet
                pass
            await trio.sleep(0.5)

    async def get(self, path: str, **parameters: object) -> dict[str, Any]:
        text = await read(f"{self._address}/api/v1/{path}?{urlencode(parameters)}")
        return dict(json.loads(text)["data"])


async def check(server: Prometheus, *, complete: bool) -> list[str]:
    """What does not return series, and what is wrong with the rules. Only a `complete` run has all metrics."""
    now = time.time()
    rules = alerts(PROMETHEUS / "alerts.yml")
    panels = of_dashboards(GRAFANA)
    asked = [Query(q.source, q.expr.replace("$__rate_interval", RATE_INTERVAL)) for q in panels]
    # An alert on a healthy run returns nothing, by intent; each metric in it must be there.
    asked += [Query(f"alert {rule.alert}", s.text) for rule in rules for s in selectors(rule.expr)]
    failures, unknown = [], 0
    for source, expr in asked:
        try:
            series = await server.query(expr, now)
        except OSError as error:
            failures.append(f"{source}: {error} for {expr}")
            continue
        if complete and not series:
            failures.append(f"{source}: no series for {expr}")
        unknown += all(result["value"][1] == "NaN" for result in series)
    for group in (await server.get("rules"))["groups"]:
        for rule in group["rules"]:
            if rule["health"] != "ok":
                failures.append(f"alert {rule['name']}: {rule['health']} {rule.get('lastError', '')}")
    for panel in (query for query in asked if query.source == "overview.json: Processes" and "(up)" in query.expr):
        if not {found["metric"]["producer"] for found in await server.query(panel.expr)} >= set(PRODUCERS):
            failures.append(f"{panel.source}: producers lack their names")
    series = await server.query('count by (instance) ({__name__=~"gvm_.+"})', now)
    sizes = ", ".join(result["value"][1] for result in series)
    metrics = len(asked) - len(panels)
    sys.stdout.write(
        f"{len(panels)} queries, {len(rules)} alerts with {metrics} metrics, {unknown} not a number yet; "
        f"series of the processes: {sizes}\n"
    )
    return failures


async def lint(target: str) -> list[str]:
    """What promtool finds wrong with the metrics of a process."""
    text = await read(f"http://{target}/metrics")
    done = await trio.run_process(
        ["promtool", "check", "metrics"], stdin=text.encode(), capture_stdout=True, capture_stderr=True, check=False
    )
    return [] if done.returncode == 0 else [f"{target}: {done.stdout.decode()}{done.stderr.decode()}"]


async def read(url: str) -> str:
    def get() -> str:
        with urlopen(url, timeout=10) as answer:
            return str(answer.read().decode())

    return await trio.to_thread.run_sync(get)


def write_config(folder: Path, targets: list[str]) -> None:
    """The configuration that is shipped, with these targets and short intervals."""
    config = msgspec.yaml.decode((PROMETHEUS / "prometheus.yml").read_bytes())
    config["global"] = {"scrape_interval": "1s", "evaluation_interval": "1s"}
    config["rule_files"] = [str(PROMETHEUS / "alerts.yml")]
    (job,) = config["scrape_configs"]
    config["scrape_configs"] = [{"job_name": job["job_name"], "static_configs": [{"targets": targets}]}]
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "prometheus.yml").write_bytes(msgspec.yaml.encode(config))


def free_ports(count: int) -> int:
    """The first of `count` ports in a row that nobody listens on."""
    for first in range(21_000, 32_000, 11):
        try:
            servers = [socket.create_server(("127.0.0.1", first + i)) for i in range(count)]
        except OSError:
            continue
        for server in servers:
            server.close()
        return first
    raise SystemExit("no free ports")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("file", nargs="?", help="configuration of the run (default: the arithmetic example)")
    parser.add_argument("--batches", type=int, default=0, help="train so many, with the kill halfway (default: a few)")
    parser.add_argument("--keep", type=Path, metavar="DIR", help="new folder for the run and Prometheus's data")
    sys.exit(trio.run(main, *parser.parse_known_args()))
