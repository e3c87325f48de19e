#!/usr/bin/env python3
"""Usage: tail.py BINARY [ROUNDS]

Measures what a watcher of `tollkeeper tail` costs a single node at full load: its throughput, its CPU time per check
and its peak memory. Each figure is the median of ROUNDS runs (default 21), and each run has a new server. Percentages
are computed within a round. Exits 1 if a watcher that has stopped reading lowers the throughput by a tenth or more.

The load generator and the watcher run on the same machine, so with few cores a watcher that reads also takes CPU time
from the server.
"""

import signal
import statistics
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple

from servers import Node, planned, require, start

POLICY = """schema = 1
[api.media]
class.read = ["GET *"]
limit.read = { on = "read", per = ["team"], bucket = "1000000/s" }
"""
SECONDS = 1
LOSS_MAX = 0.1
LOADS = {"plain checks": "", "client libraries": "--as-client"}


class Watcher(NamedTuple):
    arguments: list[str]
    is_stalled: bool


WATCHERS = {
    "none": None,
    "stalled": Watcher([], is_stalled=True),
    "stalled, no match": Watcher(["team=nobody"], is_stalled=True),
    "reading": Watcher([], is_stalled=False),
}


class Figures(NamedTuple):
    per_second: float
    cpu_nanoseconds: float
    peak_megabytes: float


@contextmanager
def watching(node: Node, watcher: Watcher | None) -> Iterator[None]:
    if watcher is None:
        yield
        return

    command = [node.binary, "tail", f"--admin={node.address('admin')}", *watcher.arguments]
    with subprocess.Popen(command, env={}, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True) as process:
        try:
            greeting = process.stderr.readline() if process.stderr else ""
            require("watching" in greeting, f"`tail` has not started: {greeting}")
            if watcher.is_stalled:
                process.send_signal(signal.SIGSTOP)
            yield
        finally:
            process.kill()


def measure(binary: str, load: str, watcher: Watcher | None) -> Figures:
    with planned(binary, POLICY) as [node]:
        start([node])
        with watching(node, watcher):
            cpu_before = node.cpu_seconds()
            report = node.json(f"bench --keys=10000 --seconds={SECONDS} {load}")
            cpu_nanoseconds = (node.cpu_seconds() - cpu_before) * 1e9 / report["answers"]
            return Figures(report["per_second"], cpu_nanoseconds, node.megabytes("VmHWM"))


def compare(binary: str, load: str, rounds: int) -> float:
    """Prints a row for each watcher, and returns the share of the throughput that a stalled one costs."""
    runs: dict[str, list[Figures]] = {name: [] for name in WATCHERS}
    # Alternating the watchers spreads changes in the machine's speed over all of them.
    for _ in range(rounds):
        for name, watcher in WATCHERS.items():
            runs[name].append(measure(binary, load, watcher))

    changes = {}
    for name, figures in runs.items():
        pairs = zip(figures, runs["none"], strict=True)
        changes[name] = statistics.median(run.per_second / baseline.per_second for run, baseline in pairs) - 1
        per_second, cpu_nanoseconds, peak_megabytes = map(statistics.median, zip(*figures, strict=True))
        print(
            f"  {name:18} {per_second:11,.0f} checks/s ({changes[name]:+6.1%})"
            f" {cpu_nanoseconds:8,.0f} ns of CPU per check {peak_megabytes:6.1f} MB at the peak",
            flush=True,
        )
    return -min(changes["stalled"], changes["stalled, no match"])


def main() -> None:
    if len(sys.argv) not in {2, 3}:
        sys.exit(__doc__)
    rounds = int(sys.argv[2]) if len(sys.argv) == 3 else 21

    losses = []
    for title, load in LOADS.items():
        print(f"{title}, by watcher:", flush=True)
        losses.append(compare(sys.argv[1], load, rounds))
    require(max(losses) < LOSS_MAX, f"a stalled watcher lowers the throughput by {max(losses):.1%}")


if __name__ == "__main__":
    main()
