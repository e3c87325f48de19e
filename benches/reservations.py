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
import socket
import statistics
import subprocess
import tempfile
import time
import urllib.request
from contextlib import ExitStack
from pathlib import Path

# Connections, and requests in flight on each.
LOADS = [(1, 1), (50, 1), (50, 16)]
KINDS = {"check": [], "reserve + settle": ["--reserve"]}


def free_addresses(count):
    with ExitStack() as stack:
        held = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)]
        return [f"127.0.0.1:{listener.getsockname()[1]}" for listener in held]


def wait_for(admins, probe):
    deadline = time.monotonic() + 60
    for admin in admins:
        while True:
            try:
                urllib.request.urlopen(f"http://{admin}/{probe}", timeout=10).close()
                break
            except OSError:
                if time.monotonic() > deadline:
                    raise
                time.sleep(0.05)


def start(binary, nodes, stack):
    """Starts servers that end with `stack`. Returns them, and their addresses for clients."""
    directory = stack.enter_context(tempfile.TemporaryDirectory(dir="."))
    addresses = free_addresses(3 * nodes)
    clients, admins, peers = (addresses[first::3] for first in range(3))
    servers, members = [], []
    for node, (client, admin, peer) in enumerate(zip(clients, admins, peers), 1):
        command = [binary, "serve", "--listen", client, "--admin", admin]
        if nodes > 1:
            command += ["--cluster", "bench", "--node-id", str(node), "--peer-listen", peer]
            command += ["--data", f"{directory}/{node}", "--fsync", "always"]
            members += ["--member", f"{node}={peer}"]
        server = subprocess.Popen(command, stdout=subprocess.DEVNULL, env={"TOLLKEEPER_LOG": "error"})
        stack.enter_context(server)
        stack.callback(server.kill)
        servers.append(server)
    wait_for(admins, "livez")
    if members:
        subprocess.check_output([binary, "cluster", "init", "--admin", admins[0], *members], env={})
    wait_for(admins, "readyz")
    return servers, clients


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
        with ExitStack() as stack:
            servers, clients = start(options.binary, nodes, stack)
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
