#!/usr/bin/env python3
"""Compares the latency of builds, for each protocol, on one node, from memory and on the log.

All builds run at once, and take short turns, so the machine's noise hits them alike. Each round has new
servers. A row has the first build's microseconds, and for each other build its ratio to them: the geometric
mean of the rounds, with two standard errors. Name one build twice to see what is noise.

A load is CONNECTIONS@RATE, with one request in flight on each connection. At the rate 0, a connection sends
as soon as it is answered. Time counts from the send. The client is too slow to saturate a server, and its own
time is in every figure. What a build does after its answers may fall into the turn of another: a longer
`--turn` makes that rare, but adds noise. A 99th percentile needs some thousand requests in each round.
"""

import argparse
import math
import random
import select
import socket
import statistics
import struct
import subprocess
import time
from collections import defaultdict, deque
from contextlib import ExitStack
from pathlib import Path

from servers import planned, start, until

KEYS = 10_000
ANSWER_SECONDS_MAX = 10
SETUPS = ("one", "memory", "log")
POLICY = """schema = 1
[api.a]
{answer}
limit.l = {{ on = "GET /x", per = ["team"], bucket = "600000/min burst 1000000" }}
"""


class Client:
    """A connection in one protocol. `flag` opens the server's port for it."""

    flag: str

    def __init__(self, port: int) -> None:
        self.socket = socket.create_connection(("127.0.0.1", port))
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.received, self.sent_at, self.calls = b"", 0, 0

    def request(self, team: bytes) -> bytes:
        raise NotImplementedError

    def allows(self) -> bool | None:
        """Whether the answer in `received` allows the request. `None`: it is not whole yet."""
        raise NotImplementedError


class Binary(Client):
    flag = "listen"

    def __init__(self, port: int) -> None:
        super().__init__(port)
        for op, body in (1, b"TOLL\1\0\1\0\0\0\0\0"), (4, b"\1a\0"):
            self.socket.sendall(self.frame(op, body))
            answer = self.socket.recv(4096)
        handle, slots, layout = answer[16:20], 3, answer[24:32]
        self.start = handle + struct.pack("<I", 2**slots - 1) + layout + b"\0\3\0GET\2\0/x"

    def frame(self, op: int, body: bytes) -> bytes:
        return struct.pack("<IHHQ", 16 + len(body), op, 0, self.calls) + body

    def request(self, team: bytes) -> bytes:
        return self.frame(0x10, self.start + struct.pack("<H", len(team)) + team)

    def allows(self) -> bool | None:
        return self.received[4:6] + self.received[16:17] == b"\x10\x80\1"


class Redis(Client):
    flag = "resp"

    def request(self, team: bytes) -> bytes:
        words = b"TOLL.CHECK", b"a", b"GET", b"/x", b"team", team
        return b"*6\r\n" + b"".join(b"$%d\r\n%s\r\n" % (len(word), word) for word in words)

    def allows(self) -> bool | None:
        return b"allow" in self.received


class Json(Client):
    flag = "http"

    def request(self, team: bytes) -> bytes:
        body = b'{"api":"a","method":"GET","path":"/x","attributes":{"team":"%s"}}' % team
        head = b"POST /v1/check HTTP/1.1\r\nhost: tollkeeper\r\ncontent-type: application/json\r\n"
        return head + b"content-length: %d\r\n\r\n%s" % (len(body), body)

    def allows(self) -> bool | None:
        return b'"decision":"allow"' in self.received


class ForwardAuth(Client):
    flag = "http"

    def request(self, team: bytes) -> bytes:
        head = b"GET /v1/authorize/a HTTP/1.1\r\nhost: tollkeeper\r\nx-forwarded-for: 10.0.0.1\r\n"
        return head + b"x-forwarded-method: GET\r\nx-forwarded-uri: /x\r\nx-toll-team: %s\r\n\r\n" % team

    def allows(self) -> bool | None:
        return self.received.startswith(b"HTTP/1.1 200")


class Envoy(Client):
    flag = "rls"
    HEADERS = (
        (b":authority", b"tollkeeper"),
        (b":path", b"/envoy.service.ratelimit.v3.RateLimitService/ShouldRateLimit"),
        (b"te", b"trailers"),
        (b"content-type", b"application/grpc"),
    )

    def __init__(self, port: int) -> None:
        super().__init__(port)
        settings, window = self.frame(4, 0, 0, b""), self.frame(8, 0, 0, struct.pack(">I", 2**30))
        self.socket.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + settings + window)
        self.socket.recv(4096)
        self.socket.sendall(self.frame(4, 1, 0, b""))

    def frame(self, kind: int, flags: int, stream: int, body: bytes) -> bytes:
        return len(body).to_bytes(3, "big") + struct.pack(">BBI", kind, flags, stream) + body

    def request(self, team: bytes) -> bytes:
        def counted(*texts: bytes) -> bytes:
            return b"".join(bytes([len(text)]) + text for text in texts)

        pairs = (b"method", b"GET"), (b"path", b"/x"), (b"team", team)
        entries = (b"\x0a" + counted(b"\x0a" + counted(key) + b"\x12" + counted(value)) for key, value in pairs)
        message = b"\x0a\1a\x12" + counted(b"".join(entries))
        # The first call enters the headers in HPACK's table, and later ones name their places.
        headers = b"\xc1\xc0\xbf\xbe" if self.calls else b"".join(b"\x40" + counted(*pair) for pair in self.HEADERS)
        stream, data = 2 * self.calls + 1, struct.pack(">BI", 0, len(message)) + message
        return self.frame(1, 4, stream, b"\x83\x86" + headers) + self.frame(0, 1, stream, data)

    def allows(self) -> bool | None:
        rest, data = self.received, b""
        while len(rest) >= (end := 9 + int.from_bytes(rest[:3], "big")):
            data += rest[9:end] if rest[3] == 0 else b""
            if rest[3:5] == b"\1\5":
                return data[5:7] == b"\x08\1"
            rest = rest[end:]
        return None


PROTOCOLS = {"binary": Binary, "redis": Redis, "json": Json, "forward-auth": ForwardAuth, "envoy": Envoy}


def serve(stack: ExitStack, binary: str, setup: str) -> list[dict[str, int]]:
    """Starts the servers of a setup. Returns for each of them the port of each flag."""
    policy = POLICY.format(answer='answer = "memory"' if setup == "memory" else "")
    nodes = stack.enter_context(planned(binary, policy, 1 if setup == "one" else 3))
    for node in nodes:
        node.listeners += ["resp", "http", "rls"]
        node.flags += ["--http-trusted=127.0.0.1", "--http-headers=X-Toll-*"]
    start(nodes)

    wanted = "from_memory" if setup == "memory" else "allow"
    for node in nodes:
        succeed([binary, "check", f"--server={node.address('listen')}", "a", "GET /x", "team=t", "--json"], wanted)
    return [node.ports for node in nodes]


def succeed(command: list[str], wanted: str = "") -> None:
    """Repeats a command until it exits 0 and prints `wanted`."""

    def has_succeeded() -> bool:
        ran = subprocess.run(command, capture_output=True, text=True, check=False)
        return ran.returncode == 0 and wanted in ran.stdout

    until(f"{command} prints {wanted!r}", has_succeeded)


def take_turn(idle: deque[Client], rate: int, seconds: float) -> list[int]:
    """Sends requests for some time, and returns how many nanoseconds each took."""
    took: list[int] = []
    busy: dict[socket.socket, Client] = {}
    due = time.perf_counter() + (random.expovariate(rate) if rate else 0)
    end = due + seconds
    while busy or due < end:
        now = time.perf_counter()
        if idle and due <= now and due < end:
            client = idle.popleft()
            request = client.request(b"t%d" % KEYS ** random.random())
            busy[client.socket], client.calls, client.received = client, client.calls + 1, b""
            due = due + random.expovariate(rate) if rate and now < end else now
            client.sent_at = time.perf_counter_ns()
            client.socket.sendall(request)
        is_next = bool(idle) and due < end
        wait = max(due - time.perf_counter(), 0) if is_next else ANSWER_SECONDS_MAX
        readable = select.select(busy, [], [], wait if busy or is_next else 0)[0]
        arrived_at = time.perf_counter_ns()
        if busy and not readable and not is_next:
            raise SystemExit("a server does not answer")
        for client in map(busy.__getitem__, readable):
            more = client.socket.recv(4096)
            client.received += more
            if not more or (allows := client.allows()) is False:
                raise SystemExit(f"a check was not allowed: {client.received!r}")
            if allows:
                took.append(arrived_at - client.sent_at)
                idle.append(busy.pop(client.socket))
    return took


def measure(builds: list[list[dict[str, int]]], protocol: str, load: str, options: argparse.Namespace) -> list[list[float]]:
    """The percentiles of each build, in microseconds."""
    kind, (connections, rate) = PROTOCOLS[protocol], map(int, load.split("@"))
    pools = [deque(kind(nodes[place % len(nodes)][kind.flag]) for place in range(connections)) for nodes in builds]
    took: list[list[int]] = [[] for _ in builds]
    for pool in pools:
        take_turn(pool, 0, 0.1)
    for _ in range(round(options.seconds / options.turn)):
        for build in random.sample(range(len(builds)), len(builds)):
            took[build] += take_turn(pools[build], rate, options.turn)
    for pool in pools:
        for client in pool:
            client.socket.close()
    return [[nanos / 1e3 for nanos in statistics.quantiles(times, n=100)] for times in took]


def summary(rounds: list[list[list[float]]], percentile: int) -> str:
    first, *others = ([percentiles[percentile - 1] for percentiles in build] for build in zip(*rounds, strict=True))
    text = f"p{percentile} {statistics.median(first):6.0f}"
    for other in others:
        logs = [math.log(own / base) for own, base in zip(other, first, strict=True)]
        ratio, error = math.exp(statistics.mean(logs)), statistics.stdev(logs) / math.sqrt(len(logs))
        text += f"  {ratio:.3f} ±{2 * error * ratio:.3f}"
    return text


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binaries", nargs="+", type=lambda path: str(Path(path).resolve()))
    parser.add_argument("--setups", nargs="+", choices=SETUPS, default=SETUPS)
    parser.add_argument("--protocols", nargs="+", choices=PROTOCOLS, default=PROTOCOLS)
    parser.add_argument("--loads", nargs="+", default=["1@0", "12@500", "48@5000"])
    parser.add_argument("--rounds", type=int, choices=range(2, 101), metavar="2..100", default=8)
    parser.add_argument("--seconds", type=float, default=1, help="of a row, for each build and round")
    parser.add_argument("--turn", type=float, default=0.02, help="in seconds")
    options = parser.parse_args()
    for setup in options.setups:
        rows = defaultdict(list)
        for _ in range(options.rounds):
            with ExitStack() as stack:
                order = random.sample(list(enumerate(options.binaries)), len(options.binaries))
                started = {place: serve(stack, binary, setup) for place, binary in order}
                builds = [started[place] for place in sorted(started)]
                for protocol in options.protocols:
                    for load in options.loads:
                        rows[protocol, load].append(measure(builds, protocol, load, options))
        for (protocol, load), rounds in rows.items():
            print(f"{setup:7}{protocol:13}{load:9}{summary(rounds, 50)}    {summary(rounds, 99)}", flush=True)


if __name__ == "__main__":
    main()
