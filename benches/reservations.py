#!/usr/bin/env python3
"""Measures a reservation with its settlement beside a plain check, on one node and on three.

BINARY runs the servers and the load (`tollkeeper bench`), so nothing is built. CPU time is that of
all servers together, kernel included. Latency runs from RESERVE to the answer to SETTLE. The two loads
take turns, and each figure is the median of the rounds.

Servers and load share the machine's cores, and the three logs share the disk of the current directory.
So compare the rows with each other.
"""

import argparse
import json
import os
import statistics
import subprocess
from pathlib import Path

from servers import planned, start

# Connections, and requests in flight on each.
LOADS = [(1, 1), (50, 1), (50, 16)]
KINDS = {"check": [], "reserve + settle": ["--reserve"]}


def cpu_seconds(servers):
    stats = (Path(f"/proc/{server.pid}/stat").read_text().rsplit(") ")[-1].split() for server in servers)
    return sum(int(fields[11]) + int(fields[12]) for fields in stats) / os.sysconf("SC_CLK_TCK")


def measure(servers, bench):
    before = cpu_seconds(servers)
    report = json.loads(subprocess.check_output(bench, env={}))
    assert report["allowed"] == report["answers"], report
    cpu = (cpu_seconds(servers) - before) * 1e6 / report["answers"]
    return report["per_second"], report["latency_ns"]["p50"] / 1e3, report["latency_ns"]["p99"] / 1e3, cpu


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", metavar="BINARY")
    parser.add_argument("--seconds", type=int, default=2)
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    print("| nodes | connections × in flight | request | a second | p50 µs | p99 µs | µs of CPU |")
    print("| --- " * 7 + "|")
    for nodes in (1, 3):
        with planned(options.binary, "", nodes, parent=".") as cluster:
            for node in cluster:
                node.has_policy = False
                node.flags += ["--fsync=always"] if nodes > 1 else []
            start(cluster)
            servers, clients = [node.process for node in cluster], [node.address("listen") for node in cluster]
            bench = [options.binary, "bench", "--json", "--keys=100000", f"--seconds={options.seconds}"]
            bench += ["--server", ",".join(clients)]
            # This warms up: it puts the keys into the table.
            measure(servers, bench)
            for connections, in_flight in LOADS:
                load = [*bench, f"--connections={connections}", f"--in-flight={in_flight}"]
                rounds = [[measure(servers, load + flag) for flag in KINDS.values()] for _ in range(options.rounds)]
                for kind, results in zip(KINDS, zip(*rounds)):
                    rate, p50, p99, cpu = map(statistics.median, zip(*results))
                    figures = f"{rate:,.0f} | {p50:,.0f} | {p99:,.0f} | {cpu:,.1f}"
                    print(f"| {nodes} | {connections} × {in_flight} | {kind} | {figures} |", flush=True)


if __name__ == "__main__":
    main()
