#!/usr/bin/env python3
"""Floods nodes that have little memory with keys of every kind, while they take snapshots.

Each node runs under a resource limit, with the default of `--max-memory`. Three nodes have 1, 2 and 4
times the limit, and the smallest is killed and started again halfway, so that it must catch up.
Meanwhile a known customer of each kind makes requests, and must be counted exactly.

Exits 0 if all nodes stay up, every kind was refused, snapshots were taken, and the counts are exact.
"""

import argparse
import http.client
import itertools
import json
import resource
import socket
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack, closing
from pathlib import Path

from servers import Node, planned, start

QUOTA = 30_000
PERMITS = 20
# A flood leaves known customers 2 % of the state. On three nodes with the default limit, 600 reservations fill that.
RESERVATIONS = 300
LIMITS = {
    "bucket": f'bucket = "1/day burst {QUOTA}"',
    "sliding": f'sliding = "{QUOTA}/day"',
    "permits": f'concurrent = {PERMITS}, lease = "1hour"',
    "reservations": f'sliding = "{QUOTA}/day"',
}
KINDS = [*LIMITS, "redis", "connections"]
POLICY = "schema = 1\n" + "".join(
    f'[api.{api}]\nclass.c = ["GET *"]\nlimit.l = {{ per = ["k"], {limit} }}\n'
    for api, limit in LIMITS.items()
)
BATCH = 200
FAILURES = (OSError, http.client.HTTPException)


def limit_mebibytes(node: Node, arguments: argparse.Namespace) -> int:
    return int(arguments.megabytes << (node.number - 1))


def is_up(node: Node, peaks: Counter[str]) -> bool:
    """Also notes the peaks of its memory."""
    if node.process.poll() is not None:
        return False
    for field in ("VmPeak", "VmHWM", "RssAnon", "VmData"):
        peaks[field] = max(peaks[field], int(node.megabytes(field)))
    return True


def request(api: str, key: str) -> dict[str, object]:
    return {"api": api, "class": "c", "attributes": {"k": key}}


def route(api: str) -> str:
    return "/v1/reserve" if api == "reservations" else "/v1/check"


def increment(port: int, keys: list[str]) -> list[bytes]:
    with socket.create_connection(("127.0.0.1", port), timeout=30) as stream:
        stream.sendall("".join(f"INCR {key}\r\n" for key in keys).encode())
        with stream.makefile("rb") as replies:
            return [replies.readline() for _ in keys]


class Flood:
    """Sends new keys of each kind, and counts how many are refused."""

    def __init__(self, binary: str, nodes: list[Node]) -> None:
        self.binary, self.nodes = binary, nodes
        self.numbers = itertools.count()
        self.refused: Counter[str] = Counter()
        self.is_over = threading.Event()

    def repeat(self, step: Callable[[str, Node], None], kind: str) -> None:
        for node in itertools.cycle(self.nodes):
            if self.is_over.is_set():
                return
            try:
                step(kind, node)
            except FAILURES:
                time.sleep(0.1)

    def bench(self, kind: str, node: Node) -> None:
        """Each run begins with the same keys, so it also changes counters during snapshots."""
        command = [self.binary, "bench", "--server", node.address("listen"), "--api", kind]
        command += ["--class", "c", "--keys", "100000000", "--seconds", "3"]
        command += ["--connections", "2", "--in-flight", "256"]
        subprocess.run(command, check=False, capture_output=True)

    def http(self, kind: str, node: Node) -> None:
        with closing(http.client.HTTPConnection("127.0.0.1", node.ports["http"], timeout=30)) as connection:
            for _ in range(BATCH):
                body = json.dumps(request(kind, f"new-{next(self.numbers)}"))
                connection.request("POST", route(kind), body, {"content-type": "application/json"})
                self.refused[kind] += b"TABLE_FULL" in connection.getresponse().read()

    def redis(self, kind: str, node: Node) -> None:
        replies = increment(node.ports["resp"], [f"new-{next(self.numbers)}" for _ in range(BATCH)])
        self.refused[kind] += sum(reply.startswith(b"-OOM") for reply in replies)

    def connections(self, kind: str, node: Node) -> None:
        """Opens connections, and begins a long request on each."""
        head = b"POST /v1/check HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json\r\n"
        bulk = b"$16000\r\n" + b"k" * 16_000
        begun = [
            (node.ports["http"], head + b"content-length: 500000\r\n\r\n" + b" " * 400_000),
            (node.ports["resp"], b"*3\r\n$3\r\nGET\r\n" + bulk + b"\r\n" + bulk),
        ]
        with ExitStack() as stack:
            for port, beginning in begun * 400:
                try:
                    stream = socket.create_connection(("127.0.0.1", port), timeout=1)
                    stack.enter_context(stream).sendall(beginning)
                    stream.setblocking(False)
                    stream.recv(1)
                except BlockingIOError:
                    continue
                except (ConnectionResetError, BrokenPipeError):
                    pass
                self.refused[kind] += 1
            self.is_over.wait(2)
        self.is_over.wait(2)

    def threads(self) -> list[threading.Thread]:
        steps = [(self.bench, api) for api in ("bucket", "sliding", "permits")]
        steps += [(self.http, api) for api in LIMITS]
        steps += [(self.redis, "redis"), (self.connections, "connections")]
        return [threading.Thread(target=self.repeat, args=step, daemon=True) for step in steps]


class Customer:
    """A known customer of each kind. A request without an answer may have been counted or not."""

    def __init__(self, node: Node) -> None:
        self.counted: Counter[str] = Counter()
        self.unknown: Counter[str] = Counter()
        self.refused: Counter[str] = Counter()
        self.wrong: list[str] = []
        # It stays open, like that of a gateway.
        self.connection = http.client.HTTPConnection("127.0.0.1", node.ports["http"], timeout=30)
        self.node = node

    def used(self, kind: str) -> int | None:
        """Makes a request, and returns what the server has counted with it."""
        if kind == "redis":
            reply = increment(self.node.ports["resp"], ["known"])[0]
            self.refused[kind] += reply.startswith(b"-OOM")
            return int(reply[1:]) if reply.startswith(b":") else None
        body = json.dumps(request(kind, "known"))
        self.connection.request("POST", route(kind), body, {"content-type": "application/json"})
        answer = self.connection.getresponse().read()
        self.refused[kind] += b"TABLE_FULL" in answer
        limits = json.loads(answer).get("limits")
        return int(limits[0]["limit"] - limits[0]["remaining"]) if limits else None

    def request_each(self, progress: float) -> None:
        """The permits last for two thirds of the flood. Then more of them must be denied."""
        for kind in KINDS[:-1]:
            if kind == "permits" and self.counted[kind] > progress * PERMITS * 1.5:
                continue
            if kind == "reservations" and self.counted[kind] > progress * RESERVATIONS:
                continue
            try:
                used = self.used(kind)
            except FAILURES:
                used = None
                self.connection.close()
            if used is None:
                self.unknown[kind] += 1
                continue
            self.counted[kind] += 1
            least = min(self.counted[kind], PERMITS if kind == "permits" else QUOTA)
            if not least <= used <= least + self.unknown[kind]:
                self.wrong.append(f"{kind}: {used} counted after {self.counted[kind]} requests")


def serve(arguments: argparse.Namespace, stack: ExitStack) -> list[Node]:
    nodes = stack.enter_context(planned(arguments.binary, POLICY, arguments.nodes))
    for node in nodes:
        node.wrapper = ["prlimit", "--core=0", f"--{arguments.limit}={limit_mebibytes(node, arguments) << 20}"]
        node.has_data = True
        node.listeners += ["http", "resp"]
        node.flags += ["--workers=2", "--snapshot-interval=2s"]
        if len(nodes) > 1:
            node.flags.append("--log-max-bytes=32MiB")

    # The largest node makes the cluster.
    start(nodes[::-1])
    return nodes


def run(arguments: argparse.Namespace, nodes: list[Node]) -> list[str]:
    """Floods the nodes, prints the figures, and returns what went wrong."""
    flood, customer, snapshots = Flood(arguments.binary, nodes), Customer(nodes[-1]), 0
    customer.request_each(0)
    threads = flood.threads()
    for thread in threads:
        thread.start()
    peaks: dict[Node, Counter[str]] = {node: Counter() for node in nodes}
    began, restarts = time.monotonic(), len(nodes) > 1
    for turn in itertools.count():
        elapsed = time.monotonic() - began
        if elapsed > arguments.seconds or not all(is_up(node, peaks[node]) for node in nodes):
            break
        if restarts and elapsed > arguments.seconds / 2:
            restarts = False
            nodes[0].kill()
            time.sleep(arguments.seconds / 10)
            nodes[0].start()
        customer.request_each(elapsed / arguments.seconds)
        if turn % 10 == 0:
            admin = nodes[turn // 10 % len(nodes)].address("admin")
            command = [arguments.binary, "snapshot", "now", "--admin", admin]
            snapshots += subprocess.run(command, check=False, capture_output=True).returncode == 0
        time.sleep(0.2)
    flood.is_over.set()
    for thread in threads:
        thread.join()

    wrong = customer.wrong[:5] + ["no snapshot was taken"] * (snapshots == 0)
    for node in nodes:
        if not is_up(node, peaks[node]):
            wrong.append(f"node {node.number} has ended:\n{node.log_tail()}")
            continue
        node.wait_for("/readyz")
        status = json.loads(node.get("/v1/status"))
        budget, state = status["memory"]["budget_bytes"], status["memory"]["state_bytes"]
        print(
            f"node {node.number}: limit {limit_mebibytes(node, arguments)} MiB, budget {budget // 10**6} MB, state "
            f"{state['now'] // 10**6} of {state['max'] // 10**6} MB, {status['keys']['now']} "
            f"counters; peaks in MB: {dict(peaks[node])}"
        )
        if peaks[node]["RssAnon"] * 10**6 > budget:
            wrong.append(f"node {node.number} has exceeded its budget")
    print(f"{snapshots} snapshots on request")
    for kind in KINDS:
        known = f"{customer.counted[kind]} counted, {customer.unknown[kind]} without a decision"
        known = f"; known customer: {known}" if kind in customer.counted else ""
        print(f"{kind}: {flood.refused[kind]} refused{known}")
        if flood.refused[kind] == 0:
            wrong.append(f"{kind}: nothing was refused, so the flood was too short")
        if kind != "connections" and customer.counted[kind] < 2:
            wrong.append(f"{kind}: the known customer got no decisions")
        if customer.refused[kind] > 0:
            wrong.append(f"{kind}: the known customer was refused {customer.refused[kind]} times")
    return wrong


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=lambda path: str(Path(path).resolve()))
    parser.add_argument("--seconds", type=int, default=300)
    parser.add_argument("--nodes", type=int, choices=[1, 3], default=1)
    parser.add_argument("--megabytes", type=int, default=256, help="the limit of the smallest node")
    parser.add_argument("--limit", choices=["data", "as"], default="data")
    arguments = parser.parse_args()
    most_files = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    with ExitStack() as stack:
        wrong = run(arguments, serve(arguments, stack))
    print("\n".join(wrong) or "all nodes stayed up, and the known customer was counted exactly")
    return int(bool(wrong))


if __name__ == "__main__":
    sys.exit(main())
