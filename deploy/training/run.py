#!/usr/bin/env python3
"""Runs the workload for which deploy/build-profiled optimizes the binary. Fails if a response is wrong.

The compiler optimizes for size whatever does not run here, so add each path whose speed matters. A load is a number
of checks rather than a duration, so the mix is the same on every machine, and the fastest protocol does not dominate.
"""

import argparse
import gzip
import json
import os
import random
import re
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import NamedTuple

import protocols
from processes import HOST, Node, Program, retry
from protocols import Check, Client, TrainingError, expect

POLICY = (Path(__file__).resolve().parent / "policy.toml").read_text()
KEYS = 50_000
KINDS = ["bucket", "fixed", "sliding", "calendar", "two"]
SPENT = Check("shop", "/v1/tight/1", "spent", quota=1, seconds=86_400)
"""It is allowed once, and then denied."""

# The checks of each protocol, for one transport of a single node.
CHECKS: dict[type[Client], int] = {
    protocols.Throttle: 12_000,
    protocols.TollCheck: 16_000,
    protocols.Increx: 10_000,
    protocols.Script: 3000,
    protocols.Transaction: 1500,
    protocols.ForwardAuth: 4000,
    protocols.Nginx: 6000,
    protocols.Json: 4000,
    protocols.Envoy: 8000,
}
BINARY_CHECKS = 6000
# More handshakes would outweigh the checks.
TLS_CONNECTIONS = 6


class Shape(NamedTuple):
    connections: int
    in_flight: int
    share: float


# Mostly a gateway's connection pool. A single check takes different code paths from a batched one.
SHAPES = [Shape(30, 1, 0.77), Shape(1, 1, 0.03), Shape(3, 16, 0.2)]


def draw_check(dice: random.Random) -> Check:
    """A few teams are very busy, as in real traffic."""
    team = f"team-{int(KEYS ** dice.random())}"
    path = f"/v1/{dice.choice(KINDS)}/{dice.getrandbits(16)}"
    chance = dice.random()
    if chance < 0.06:
        return SPENT
    if chance < 0.08:
        return Check("plans", f"{path}?page=2", "paying")
    return Check(dice.choice(["simple", "bare", "shop"]), path, team)


class Deployment:
    """One node or three, and their loads."""

    def __init__(self, program: Program, mode: str) -> None:
        self.program = program
        self.mode = mode
        self.dice = random.Random(mode)
        self.nodes = [Node(program, f"{mode}-{number}") for number in ([1] if mode == "alone" else [1, 2, 3])]
        Path("policy.toml").write_text(POLICY.replace('"log"', '"memory"') if mode == "memory" else POLICY)

    def train(self, scale: float) -> None:
        with self.running("tcp"):
            self.set_up()
            self.load("tcp", scale)
            self.admin("snapshot now")
            self.load("unix", scale * 0.6)
            self.load_features(scale)
            self.expect_mode()
        # SPENT must still be denied after the restart.
        with self.running("tls"):
            self.load("tls", scale * 0.25)
            totals = self.admin("history totals shop --csv")
            expect("team-1" in totals, "the totals of team-1", totals[:200])
            self.admin("status")

    @contextmanager
    def running(self, transport: str) -> Iterator[None]:
        with ExitStack() as stack:
            for number, node in enumerate(self.nodes, 1):
                flags = f"--tls=node-{number}" if transport == "tls" else ""
                # A busy machine must not cause an election.
                member = f"--cluster=training --node-id={number} --election-timeout=1s --log-max-bytes=256MiB"
                member += f" --peer-listen={node.address('peer-listen')}"
                node.start(f"--policy=policy.toml {flags} {member if len(self.nodes) > 1 else ''}")
                stack.enter_context(node.process)
                stack.callback(node.process.kill)
            for node in self.nodes:
                node.await_port("admin", "tcp")
            yield
            for node in self.nodes:
                node.process.terminate()
            for node in self.nodes:
                node.await_exit()

    def expect_mode(self) -> None:
        """A node that cannot use quota shares falls back to the log, which its responses do not reveal."""
        pages = "".join(node.get("/metrics") for node in self.nodes)
        count = sum(map(int, re.findall(r"tollkeeper_checks_from_memory_total\{.*\} (\d+)", pages)))
        expect(bool(count) == (self.mode == "memory"), f"the mode {self.mode}", f"{count} answers from memory")

    def admin(self, words: str) -> str:
        return self.program.run(f"{words} --admin={self.nodes[0].address('admin')}")

    def set_up(self) -> None:
        if len(self.nodes) > 1:
            members = [f"--member={number}={node.address('peer-listen')}" for number, node in enumerate(self.nodes, 1)]
            retry(lambda: self.admin(f"cluster init {' '.join(members)}"))
        for node in self.nodes:
            node.await_ready()
        # A new cluster refuses this until it knows that all nodes have its version.
        retry(lambda: self.admin("credits grant plans.credits team=paying 100000000 --id=order"))
        for protocol in CHECKS:
            with closing(protocol(self.nodes[0].connect(protocol.port, "tcp"))) as client:
                client.stream.sendall(client.encode(SPENT))
                client.is_allowed()

    def load(self, transport: str, scale: float) -> None:
        for node in self.nodes:
            node.await_ready()
            node.get("/metrics")
        connections = TLS_CONNECTIONS if transport == "tls" else SHAPES[0].connections
        for protocol, checks in CHECKS.items():
            with ExitStack() as stack:
                nodes = self.nodes * (connections // len(self.nodes))
                pool = [stack.enter_context(closing(protocol(node.connect(protocol.port, transport)))) for node in nodes]
                for shape in SHAPES:
                    busy = min(connections, shape.connections)
                    for _ in range(1 + int(checks * scale * shape.share) // (busy * shape.in_flight)):
                        self.exchange(self.dice.sample(pool, busy), shape.in_flight)
        self.bench(transport, 2 * scale, "--api=bare --class=read --in-flight=1 --zipf")
        self.bench(transport, scale, "--api=shop --class=two --in-flight=1 --zipf")

    def exchange(self, clients: list[Client], in_flight: int) -> None:
        batches = {client: [draw_check(self.dice) for _ in range(in_flight)] for client in clients}
        requests = {client: b"".join(map(client.encode, batch)) for client, batch in batches.items()}
        for client, request in requests.items():
            client.stream.sendall(request)
        for client, batch in batches.items():
            denied = sum(not client.is_allowed() for _ in batch)
            if denied != batch.count(SPENT):
                raise TrainingError(f"{type(client).__name__} got {denied} denials for {batch}")

    def load_features(self, scale: float) -> None:
        for kind in KINDS:
            self.bench("tcp", scale / 2, f"--api=shop --class={kind} --in-flight=1 --zipf --deadline=30s")
            self.bench("tcp", scale * 3, f"--api=shop --class={kind} --in-flight=64 --connections=3")
        self.bench("tcp", scale, "--api=bare --class=read --in-flight=1 --zipf --rate=5000")
        self.bench("tcp", scale / 2, "--api=shop --class=two --in-flight=1 --reserve")
        self.bench("tcp", scale / 2, "--api=shop --class=permit --in-flight=1")
        for kind in ["tight", "tight_windows"]:
            self.bench("tcp", scale / 2, f"--api=shop --class={kind} --in-flight=1")

    def bench(self, transport: str, scale: float, flags: str) -> None:
        """Sends a load in the binary protocol."""
        is_tight = "tight" in flags
        checks = max(200, int(BINARY_CHECKS * scale))
        servers = ",".join(node.address("listen", transport) for node in self.nodes)
        flags += f" --requests={checks} --keys={checks // 100 if is_tight else KEYS}"
        flags += f" --tls=client --connections={TLS_CONNECTIONS}" if transport == "tls" else ""
        report = json.loads(self.program.run(f"bench --json --server={servers} {flags}"))
        expect(report["allowed"] and bool(report["denied"]) == is_tight, f"other decisions for `{flags}`", report)


def replay(program: Program, scale: float) -> None:
    """Replays the same requests from nginx's log, from compressed JSON, and from CSV."""
    dice = random.Random(0)
    combined = []
    objects = []
    rows = ["time,method,path,ip\n"]
    for number in range(100 + int(10_000 * scale)):
        path = draw_check(dice).path
        ip = f"192.0.2.{int(250 ** dice.random())}"
        at = time.gmtime(1_750_000_000 + number // 50)
        stamp = time.strftime("%d/%b/%Y:%H:%M:%S +0000", at)
        combined.append(f'{ip} - - [{stamp}] "GET {path} HTTP/1.1" 200 512 "-" "curl/8.5.0"\n')
        fields = {"time": time.strftime("%Y-%m-%dT%H:%M:%SZ", at), "method": "GET", "path": path, "ip": ip}
        objects.append(json.dumps(fields) + "\n")
        rows.append(",".join(fields.values()) + "\n")
    Path("access.txt").write_text("".join(combined))
    Path("access.json.gz").write_bytes(gzip.compress("".join(objects).encode()))
    Path("access.csv").write_text("".join(rows))
    Path("policy.toml").write_text(POLICY.replace('"team"', '"ip"'))
    words = "replay --policy=policy.toml --api=shop --suggest --max-unread=100% --json access.txt access.json.gz access.csv"
    report = json.loads(program.run(words))
    expect(report["requests"] == 3 * len(combined) and report["denied"], "all requests, and some denials", report)


def train(program: Program, scale: float) -> None:
    for words in ["ca", *(f"node --cluster=training {number}={HOST}" for number in (1, 2, 3)), "client client"]:
        program.run(f"cert {words}")
    replay(program, scale)
    for mode, share in {"alone": 1, "log": 0.5, "memory": 0.7}.items():
        began_at = time.monotonic()
        Deployment(program, mode).train(scale * share)
        print(f"training: {mode} took {time.monotonic() - began_at:.0f} s", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=Path)
    parser.add_argument("--profiles", type=Path, metavar="DIR", help="where each process must write its profile")
    parser.add_argument("--short", action="store_true", help="take every step, but with few checks")
    arguments = parser.parse_args()
    program = Program(arguments.binary.resolve(), arguments.profiles and arguments.profiles.resolve())
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("training: terminated"))
    # TMPDIR may be too long for the path of a Unix socket.
    with tempfile.TemporaryDirectory(dir="/tmp") as work:
        os.chdir(work)
        try:
            train(program, 0.01 if arguments.short else 1)
        except (TrainingError, OSError, subprocess.SubprocessError) as error:
            for log in sorted(Path().glob("*.log")):
                print(log, *log.read_text(errors="replace").splitlines()[-5:], sep="\n  ", file=sys.stderr)
            sys.exit(f"training: {error}")


if __name__ == "__main__":
    main()
