#!/usr/bin/env python3
"""Usage: crashes.py BINARY [SECONDS]

Kills one of three nodes every 5 s for SECONDS (600), each in turn, and then all of them ten times.
Prints the most that write-offs took from a customer of each tier who sends nothing. It exits 1 if
that exceeds the bound of docs/operating/answers-from-memory.md, or if the tier without a share has lost anything.
"""

import contextlib
import json
import socket
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Callable
from pathlib import Path

POLICY = """schema = 1
[api.shop]
answer = "memory"
tiers = ["free", "basic", "pro"]
[api.shop.limit]
month = { per = ["customer"], calendar.tier = { free = "250/month", basic = "25600/month", pro = "100000/month" } }
minute = { per = ["customer"], sliding.tier = { free = "15/min", basic = "112/min", pro = "5000/min" } }
"""
PERCENT_MAX = {"month": 2.4, "minute": 38.0}
NODES, PAUSE, PATIENCE = (1, 2, 3), 5, 90


class Cluster:
    def __init__(self, binary: str, directory: Path) -> None:
        self.binary, self.directory = binary, directory
        self.running: dict[int, subprocess.Popen[bytes]] = {}
        self.peer, self.admin = ({node: free_address() for node in NODES} for _ in range(2))
        (directory / "policy.toml").write_text(POLICY)

    def restart(self, *nodes: int) -> None:
        self.kill(*nodes)
        for node in nodes:
            flags = f"--cluster c --node-id {node} --data {node} --policy policy.toml --workers 1"
            ports = f"--listen 127.0.0.1:0 --peer-listen {self.peer[node]} --admin {self.admin[node]}"
            with (self.directory / "log").open("a") as log:
                command = [self.binary, "serve", *flags.split(), *ports.split()]
                self.running[node] = subprocess.Popen(command, cwd=self.directory, stdout=log, stderr=log)

    def kill(self, *nodes: int) -> None:
        victims = [self.running.pop(node) for node in nodes if node in self.running]
        for victim in victims:
            victim.kill()
        for victim in victims:
            victim.wait()

    def init(self) -> bool:
        members = [f"--member={node}={self.peer[node]}" for node in NODES]
        command = [self.binary, "cluster", "init", "--admin", self.admin[1], *members]
        return subprocess.run(command, capture_output=True, check=False).returncode == 0

    def lost(self, tier: str) -> dict[str, float]:
        """The largest percentage of each limit that a node shows as used."""
        body = json.dumps({"api": "shop", "attributes": {"customer": "idle", "tier": tier}}).encode()
        lost: dict[str, float] = {}
        for address in self.admin.values():
            request = urllib.request.Request(f"http://{address}/v1/usage", body, {"Content-Type": "application/json"})
            with contextlib.suppress(OSError), urllib.request.urlopen(request, timeout=2) as response:
                for usage in json.load(response)["limits"]:
                    name = usage["limit"].partition(".")[0]
                    percent = 100 * usage["used"] / (usage["used"] + usage["remaining"])
                    lost[name] = max(lost.get(name, 0), percent)
        return lost


def free_address() -> str:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return f"127.0.0.1:{listener.getsockname()[1]}"


def until(is_done: Callable[[], object]) -> None:
    deadline = time.monotonic() + PATIENCE
    while not is_done():
        if time.monotonic() > deadline:
            sys.exit("the cluster did not get ready")
        time.sleep(0.2)


def main(binary: str, seconds: int) -> bool:
    most = {(tier, limit): 0.0 for tier in ("free", "basic", "pro") for limit in PERCENT_MAX}
    with tempfile.TemporaryDirectory() as directory, contextlib.ExitStack() as stack:
        cluster = Cluster(binary, Path(directory))
        stack.callback(cluster.kill, *NODES)
        cluster.restart(*NODES)
        until(cluster.init)
        singles: list[tuple[int, ...]] = [(NODES[turn % 3],) for turn in range(seconds // PAUSE)]
        for victims in [(), *singles, *[NODES] * 10, *[()] * 6]:
            cluster.restart(*victims)
            next_at = time.monotonic() + PAUSE
            until(lambda: cluster.lost("pro"))
            while time.monotonic() < next_at:
                for (tier, limit), before in most.items():
                    most[tier, limit] = max(before, cluster.lost(tier).get(limit, 0))
                time.sleep(0.5)
    for (tier, limit), percent in most.items():
        print(f"{tier}: {percent:.2f} % of a {limit}")
    is_bounded = all(percent <= (0 if tier == "free" else PERCENT_MAX[limit]) for (tier, limit), percent in most.items())
    return is_bounded and any(most.values())


if __name__ == "__main__":
    sys.exit(not main(str(Path(sys.argv[1]).resolve()), int(sys.argv[2]) if sys.argv[2:] else 600))
