#!/usr/bin/env python3
"""Usage: attack.py [--seconds S] [--rounds N] BINARY...

Measures the legitimate checks on connections where nine of ten checks are an attack: either one exhausted key,
or new keys on a limit that is full. For comparison, "keys that fit" are new keys on a limit with capacity.
The load is saturating: four connections each keep two writes of 128 checks in flight, at a standalone node or at
the leader of three. A check's latency is that of its write. Halfway through, an operator sets an override, and the
last column has the longest wait for that command.

The binaries alternate, and each figure is the median of the rounds. The client shares the machine with the servers,
so compare the rows with each other, not with other benchmarks.
"""

import argparse
import itertools
import selectors
import socket
import statistics
import struct
import time
from collections import deque
from concurrent.futures import ThreadPoolExecutor

from servers import Node, leader_of, planned, require, start

POLICY = """schema = 1
[api.shop]
class.customer = ["GET *"]
class.anonymous = ["POST *"]
class.uncapped = ["PUT *"]
limit.customer = { on = "customer", per = ["key"], bucket = "1000000/s" }
limit.anonymous = { on = "anonymous", per = ["key"], bucket = "5/hour", max_keys = 10000 }
limit.uncapped = { on = "uncapped", per = ["key"], bucket = "5/hour" }
"""

CONNECTIONS = 4
WRITES_IN_FLIGHT = 2
CHECKS_PER_WRITE = 128
LEGITIMATE = range(0, CHECKS_PER_WRITE, 10)
ATTACKS = ("none", "exhausted key", "new keys", "keys that fit")

HEADER = struct.Struct("<IHHQ")
HELLO, PREPARE, CHECK = 0x01, 0x04, 0x10
MAY_REORDER = 0x2000
KEY_BYTES = 8
RESPONSE_BYTES = HEADER.size + 40


class Connection:
    """Sends the same checks again and again, with new keys for a flood."""

    def __init__(self, node: Node, attack: str) -> None:
        self.socket = socket.create_connection((node.host, node.ports["listen"]))
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.call(HELLO, MAY_REORDER, b"TOLL" + struct.pack("<HH", 1, 1) + b"\0\0\0\0")
        attacked = b"\x08uncapped" if attack == "keys that fit" else b"\x09anonymous"
        customer, anonymous = (self.call(PREPARE, 0, b"\x04shop" + name) for name in (b"\x08customer", attacked))

        self.is_flood = attack in ("new keys", "keys that fit")
        self.sent_at: deque[float] = deque()
        self.input = bytearray()
        self.frames = bytearray()
        self.attack_keys: list[int] = []
        for number in range(CHECKS_PER_WRITE):
            is_legitimate = number in LEGITIMATE or attack == "none"
            handle, layout = struct.unpack_from("<I4xQ", customer if is_legitimate else anonymous)
            key = (b"%08d" % number) if is_legitimate else b"attacker"
            body = struct.pack("<IIQBH", handle, 1, layout, 0, KEY_BYTES) + key
            self.frames += HEADER.pack(HEADER.size + len(body), CHECK, 0, number) + body
            if not is_legitimate:
                self.attack_keys.append(len(self.frames) - KEY_BYTES)

    def call(self, op: int, flags: int, body: bytes) -> bytes:
        self.socket.sendall(HEADER.pack(HEADER.size + len(body), op, flags, 0) + body)
        length, response_op, _, _ = HEADER.unpack(self.socket.recv(HEADER.size, socket.MSG_WAITALL))
        require(response_op == op | 0x8000, f"the server refuses op {op}")
        return self.socket.recv(length - HEADER.size, socket.MSG_WAITALL)

    def send(self, write: int) -> None:
        if self.is_flood:
            # The offset makes the keys of one write differ.
            for offset in self.attack_keys:
                self.frames[offset : offset + KEY_BYTES] = b"%08x" % (write << 13 & 0xFFFFFFFF | offset)
        self.sent_at.append(time.monotonic())
        self.socket.sendall(self.frames)

    def receive(self) -> list[float]:
        """Returns the latencies of the writes whose responses are now complete."""
        self.input += self.socket.recv(1 << 16)
        latencies = []
        while len(self.input) >= CHECKS_PER_WRITE * RESPONSE_BYTES:
            responses = self.input[: CHECKS_PER_WRITE * RESPONSE_BYTES]
            del self.input[: len(responses)]
            require(responses[4::RESPONSE_BYTES].count(CHECK) == CHECKS_PER_WRITE, "a check got an error")
            require(responses[HEADER.size :: RESPONSE_BYTES].count(1) >= len(LEGITIMATE), "a customer was denied")
            latencies.append(time.monotonic() - self.sent_at.popleft())
        return latencies


def set_override(node: Node, after: float) -> float:
    time.sleep(after)
    began = time.monotonic()
    node.run("override set shop.customer key=other block")
    return time.monotonic() - began


def measure(nodes: list[Node], attack: str, seconds: float) -> tuple[float, float, float, float]:
    """Returns legitimate checks per second, their p99, the CPU time per check and the override's wait."""
    leader = leader_of(nodes)
    selector = selectors.DefaultSelector()
    writes = itertools.count()
    for _ in range(CONNECTIONS):
        connection = Connection(leader, attack)
        selector.register(connection.socket, selectors.EVENT_READ, connection)
        for _ in range(WRITES_IN_FLIGHT):
            connection.send(next(writes))

    def run_for(span: float) -> list[float]:
        latencies: list[float] = []
        until = time.monotonic() + span
        while time.monotonic() < until:
            for ready, _ in selector.select():
                for latency in ready.data.receive():
                    latencies.append(latency)
                    ready.data.send(next(writes))
        return latencies

    run_for(seconds / 4)
    cpu_before = sum(node.cpu_seconds() for node in nodes)
    with ThreadPoolExecutor() as pool:
        override = pool.submit(set_override, leader, seconds / 2)
        latencies = sorted(run_for(seconds))
    cpu = sum(node.cpu_seconds() for node in nodes) - cpu_before

    legitimate = len(latencies) * (CHECKS_PER_WRITE if attack == "none" else len(LEGITIMATE))
    p99 = latencies[len(latencies) * 99 // 100]
    return legitimate / seconds, p99, cpu / len(latencies) / CHECKS_PER_WRITE, override.result()


def main() -> None:
    parser = argparse.ArgumentParser(usage=__doc__)
    parser.add_argument("--seconds", type=float, default=2)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("binaries", nargs="+")
    options = parser.parse_args()

    print("nodes attack         legitimate/s  p99 ms  CPU µs/check  override ms")
    for count, attack in itertools.product((1, 3), ATTACKS):
        results: dict[str, list[tuple[float, float, float, float]]] = {binary: [] for binary in options.binaries}
        for _, binary in itertools.product(range(options.rounds), options.binaries):
            with planned(binary, POLICY, count) as nodes:
                start(nodes)
                results[binary].append(measure(nodes, attack, options.seconds))

        for binary, rounds in results.items():
            rate, p99, cpu, _ = map(statistics.median, zip(*rounds, strict=True))
            override = max(result[3] for result in rounds)
            figures = f"{rate:12.0f} {p99 * 1e3:7.1f} {cpu * 1e6:13.2f} {override * 1e3:12.0f}"
            print(f"{count:5} {attack:14} {figures}  {binary}", flush=True)


if __name__ == "__main__":
    main()
