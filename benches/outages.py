#!/usr/bin/env python3
"""Breaks a cluster of three nodes in four ways, and counts what passes and what is denied in front of it.

The fronts are the examples for nginx, Caddy and Envoy, and the WSGI middleware. Envoy has its default
timeout of 20 ms. All fronts share each fault, and each has its own customers, one of each sort for a bucket,
a sliding window and a calendar window:

    spent    has used up the quota before the fault
    greedy   begins with the fault, and asks for many times the quota
    modest   uses a third of the quota, during the fault and in the minute after it

A node that answers by itself may admit one further quota, so the bound is the quota times the number of
such nodes. The script exits 1 if a greedy customer exceeds that bound, a spent one passes with an answer,
or a modest one is denied. Requests for which a front got no answer are counted apart.

It takes six minutes, and needs the gateways on the PATH, and `cc`. A busy machine makes nodes late and
fronts give up. Midnight in UTC gives a calendar window a new quota.
"""

import argparse
import asyncio
import os
import platform
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "tests/support"))
from harness import kill, spawn, until_async
from servers import Node, Ports

ROOT = Path(__file__).resolve().parents[1]
NODES = (1, 2, 3)
KINDS = ("bucket", "sliding", "calendar")
FAULTS = {"kill": "leader killed", "cut": "leader cut off", "hang": "follower's disk hangs", "stop": "two nodes stopped"}
FAULT_SECONDS, AFTER_SECONDS, PATIENCE = 20, 60, 60
QUOTA = 5
# A modest customer sends one request a second. The gateways pass this header on from an answer.
POLICY = f"""schema = 1
[api.media]
headers.always.X-RateLimit-Limit = "answered"
[api.media.limit]
bucket = {{ on = "/bucket", per = ["team"], bucket = "1/day burst {QUOTA}" }}
sliding = {{ on = "/sliding", per = ["team"], sliding = "{QUOTA}/day" }}
calendar = {{ on = "/calendar", per = ["team"], calendar = "{QUOTA}/day" }}
modest_bucket = {{ on = "/modest/bucket", per = ["team"], bucket = "15/5s" }}
modest_sliding = {{ on = "/modest/sliding", per = ["team"], sliding = "15/5s" }}
modest_calendar = {{ on = "/modest/calendar", per = ["team"], calendar = "{3 * (FAULT_SECONDS + AFTER_SECONDS)}/day" }}
"""
GATEWAYS = {
    "nginx": ["-p", ".", "-c", "nginx.conf", "-e", "error.log", "-g", "daemon off; master_process off;"],
    "caddy": ["run", "--config", "Caddyfile", "--adapter", "caddyfile"],
    "envoy": ["-c", "envoy.yaml", "--use-dynamic-base-id", "--log-level", "warning"],
}
MIDDLEWARE = "python"
APPLICATION = """
import socketserver, sys, tollkeeper, wsgiref.simple_server as wsgi
class Server(socketserver.ThreadingMixIn, wsgi.WSGIServer):
    request_queue_size = 128
def hello(environ, start_response):
    start_response("200 OK", [])
    return [b"hello"]
team = lambda request: {"team": request.headers.get("X-Team")}
app = tollkeeper.WSGIMiddleware(hello, "media", attributes=team, servers=sys.argv[2], tls="../gateway")
wsgi.make_server("127.0.0.1", int(sys.argv[1]), app, Server).serve_forever()
"""
# Each sync waits while the file $HANG exists.
HANGING_DISK = """
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdlib.h>
#include <unistd.h>
static int sync_by(const char *name, int file) {
    while (access(getenv("HANG"), F_OK) == 0) usleep(50000);
    return ((int (*)(int))dlsym(RTLD_NEXT, name))(file);
}
int fsync(int file) { return sync_by("fsync", file); }
int fdatasync(int file) { return sync_by("fdatasync", file); }
"""
# Where the greeting of a node has its number (see crates/cluster/src/formats/wire/handshake.rs).
DIALLER = slice(40, 48)
COLUMNS = (
    "fault | front | over the quota, worst key | bound | spent, passed | modest, denied during | denied after | "
    "no answer, passed | no answer, refused | requests | slowest, s | load"
)


async def fetch(host: str, port: int, path: str, team: str = "") -> tuple[int, str]:
    """The status, which is 0 if none came, and the whole response in lower case."""
    with suppress(OSError, TimeoutError, ValueError):
        reader, writer = await asyncio.open_connection(host, port)
        try:
            writer.write(f"GET {path} HTTP/1.1\r\nhost: {host}\r\nconnection: close\r\nx-team: {team}\r\n\r\n".encode())
            response = await asyncio.wait_for(reader.read(), PATIENCE)
        finally:
            writer.close()
        return int(response[9:12]), response.decode().lower()
    return 0, ""


async def upstream(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with suppress(OSError, asyncio.IncompleteReadError, asyncio.CancelledError):
        while await reader.readuntil(b"\r\n\r\n"):
            writer.write(b"HTTP/1.1 200 OK\r\ncontent-length: 5\r\n\r\nhello")
    writer.close()


class Stage:
    """The processes, in the current directory, and the proxies between the nodes."""

    def __init__(self, binary: Path, flags: list[str]) -> None:
        self.binary, self.flags, self.ports = str(binary), flags, Ports()
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self.cut: int | None = None

    def spawn(self, name: str, command: list[str], variables: dict[str, str]) -> None:
        self.kill(name)
        Path(name).mkdir(exist_ok=True)
        self.processes[name] = spawn(command, Path(name, "log"), cwd=name, env=os.environ | variables)

    def kill(self, name: str) -> None:
        if process := self.processes.pop(name, None):
            kill(process)

    async def command(self, *words: str) -> bool:
        process = await asyncio.create_subprocess_exec(self.binary, *words, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
        await process.communicate()
        return process.returncode == 0

    def address(self, node: int, port: str) -> str:
        return f"127.0.0.{node}:{self.ports[port]}"

    def start_node(self, number: int) -> None:
        node = Node(self.binary, Path.cwd(), number, in_cluster=True)
        node.host = f"127.0.0.{number}"
        node.ports = self.ports
        node.listeners += ["http", "rls"]
        node.flags += [f"--tls=node-{number}", "--peer-tls=off", "--workers=1"]
        node.flags += ["--http-trusted=127.0.0.1", "--http-headers=team=X-Team", *self.flags]
        node.variables = {"LD_PRELOAD": os.path.abspath("disk.so"), "HANG": f"node-{number}/hang"}
        # As in examples/cluster/for-gateways.
        node.variables["TOLLKEEPER_ANSWER_WITHIN"] = "500ms"

        node.start()
        self.processes[f"node-{number}"] = node.process

    async def start_cluster(self) -> None:
        Path("policy.toml").write_text(POLICY)
        names = [f"{node}=127.0.0.{node},tollkeeper" for node in NODES]
        for words in (["ca"], ["node", "--cluster=bench", *names], ["client", "gateway"]):
            await until_async("the certificates are made", partial(self.command, "cert", *words))
        for node in NODES:
            await asyncio.start_server(partial(self.carry, node), f"127.0.0.{node}", self.ports["proxy"])
            self.start_node(node)
        members = [f"--member={node}={self.address(node, 'proxy')}" for node in NODES]
        init = partial(self.command, "cluster", "init", f"--admin={self.address(1, 'admin')}", *members)
        await until_async("the cluster is made", init)

    async def carry(self, node: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Passes a connection on to a node. Nothing flows while one of its two ends is cut off."""

        async def pump(data: bytes, source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
            with suppress(OSError):
                while data := data or await source.read(1 << 16):
                    while self.cut in ends:
                        await asyncio.sleep(0.1)
                    sink.write(data)
                    await sink.drain()
                    data = b""
            sink.close()

        with suppress(OSError, asyncio.IncompleteReadError, asyncio.CancelledError):
            greeting = await reader.readexactly(DIALLER.stop)
            ends = (node, int.from_bytes(greeting[DIALLER], "little"))
            far_reader, far_writer = await asyncio.open_connection(f"127.0.0.{node}", self.ports["peer-listen"])
            await asyncio.gather(pump(greeting, reader, far_writer), pump(b"", far_reader, writer))
        writer.close()

    async def metric(self, node: int, name: str) -> float:
        _, text = await fetch(f"127.0.0.{node}", self.ports["admin"], "/metrics")
        return sum(map(float, re.findall(rf"^tollkeeper_{name}\b.* (\S+)$", text, re.MULTILINE)))

    async def leader_first(self) -> list[int]:
        """Waits until all nodes are ready."""

        async def are_ready() -> bool:
            return sum([await self.metric(node, "cluster_in_contact") for node in NODES]) == len(NODES)

        await until_async("all nodes are ready", are_ready)
        leads = {node: await self.metric(node, "cluster_leader") for node in NODES}
        return sorted(NODES, key=lambda node: -leads[node])

    def start_gateway(self, name: str) -> None:
        program = Path(shutil.which(name) or sys.exit(f"there is no {name} on the PATH")).resolve()
        ports = {"8080": name, "9000": "upstream", "7443": "http", "8081": "rls"}
        temporary = "".join(f"{kind}_temp_path temp;" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
        shutil.copytree(ROOT / "examples/gateways" / name, name)
        for file in Path(name).iterdir():
            text = re.sub(rf"\b({'|'.join(ports)})\b", lambda port: str(self.ports[ports[port[0]]]), file.read_text())
            file.write_text(text.replace("\nhttp {", "\nhttp {" + temporary).replace(" timeout: 0.25s", ""))
        Path(name, "gateway").symlink_to("../gateway")
        # A package that was only unpacked has its libraries beside it.
        libraries = [f"{program.parents[1]}/{up}/lib/{platform.machine()}-linux-gnu" for up in (".", "..")]
        variables = {"TOLL_TLS": "on", "HOME": os.path.abspath(name), "LD_LIBRARY_PATH": ":".join(libraries)}
        self.spawn(name, [str(program), *GATEWAYS[name]], variables)

    def start_application(self, nodes: list[int]) -> None:
        servers = ",".join(self.address(node, "listen") for node in nodes)
        variables = {"PYTHONPATH": f"{ROOT}/clients/python", "PYTHONDONTWRITEBYTECODE": "1"}
        self.spawn(MIDDLEWARE, [sys.executable, "-c", APPLICATION, str(self.ports[MIDDLEWARE]), servers], variables)

    async def inflict(self, fault: str, nodes: list[int]) -> None:
        """Breaks the first node, or the first two, and mends them when the fault is over."""
        stopped = [self.processes[f"node-{node}"] for node in nodes[:2] if fault == "stop"]
        hang = Path(f"node-{nodes[0]}/hang")
        for process in stopped:
            process.send_signal(signal.SIGSTOP)
        if fault == "kill":
            self.kill(f"node-{nodes[0]}")
        if fault == "hang":
            hang.touch()
        self.cut = nodes[0] if fault == "cut" else None
        await asyncio.sleep(FAULT_SECONDS)
        self.cut = None
        hang.unlink(missing_ok=True)
        if fault == "kill":
            self.start_node(nodes[0])
        for process in stopped:
            process.send_signal(signal.SIGCONT)


@dataclass
class Customers:
    """Those of one front, in one fault."""

    front: str
    port: int
    fault: str
    counts: Counter[str] = field(default_factory=Counter)
    slowest: float = 0

    async def ask(self, sort: str, kind: str) -> tuple[bool, bool]:
        """Whether a request passes, and whether the front got an answer for it."""
        path = f"/modest/{kind}" if sort == "modest" else f"/{kind}"
        status, text = await fetch("127.0.0.1", self.port, path, f"{self.front}-{self.fault}-{sort}")
        if status == 200:
            return True, "x-ratelimit-limit: answered" in text
        return False, status == 429 and "retry-after:" in text

    async def is_spent(self) -> bool:
        return [await self.ask("spent", kind) for kind in KINDS] == [(False, True)] * len(KINDS)

    async def count(self, sort: str, kind: str, after: float) -> None:
        await asyncio.sleep(after)
        sent_at = time.monotonic()
        passes, is_answered = await self.ask(sort, kind)
        self.slowest = max(self.slowest, time.monotonic() - sent_at)
        self.counts["requests"] += 1
        if not is_answered:
            self.counts["unanswered passed" if passes else "unanswered refused"] += 1
        if passes and is_answered:
            self.counts[f"{sort} {kind}"] += 1
        if not passes and sort == "modest":
            self.counts["during" if after < FAULT_SECONDS else "after"] += 1

    async def send(self, offset: float) -> None:
        """Each request leaves at its time, however long the others take."""
        # Requests a second, and seconds. A node that comes back must not grant a quota either.
        loads = {"modest": (1, FAULT_SECONDS + AFTER_SECONDS), "greedy": (2, FAULT_SECONDS + 10), "spent": (0.5, FAULT_SECONDS + 10)}
        await asyncio.gather(*(
            self.count(sort, kind, offset + (step + place / len(KINDS)) / rate)
            for sort, (rate, seconds) in loads.items()
            for step in range(int(rate * seconds))
            for place, kind in enumerate(KINDS)
        ))

    def report(self, bound: int) -> bool:
        counts = self.counts
        over = max(0, *(counts[f"greedy {kind}"] - QUOTA for kind in KINDS))
        spent = sum(counts[f"spent {kind}"] for kind in KINDS)
        rest = [counts[name] for name in ("during", "after", "unanswered passed", "unanswered refused", "requests")]
        cells = [FAULTS[self.fault], self.front, over, bound, spent, *rest, f"{self.slowest:.1f}", f"{os.getloadavg()[0]:.1f}"]
        print("|", " | ".join(map(str, cells)), "|", flush=True)
        return over <= bound and not (spent or counts["during"] or counts["after"])


async def try_fault(stage: Stage, fault: str, fronts: list[str]) -> bool:
    nodes = await stage.leader_first()
    if fault == "hang":
        nodes.reverse()
    # An application begins with its first node, so it starts anew with the one that will fail.
    if MIDDLEWARE in fronts:
        stage.start_application(nodes)
    everybody = [Customers(front, stage.ports[front], fault) for front in fronts]
    for customers in everybody:
        await until_async(f"{customers.front} denies", customers.is_spent)
    await asyncio.sleep(1)
    before = {node: await stage.metric(node, "local_answers_total") for node in NODES}
    sending = [customers.send(place / len(fronts) / len(KINDS)) for place, customers in enumerate(everybody)]
    await asyncio.gather(stage.inflict(fault, nodes), *sending)
    if fault == "kill":
        before[nodes[0]] = 0
    alone = sum([await stage.metric(node, "local_answers_total") > before[node] for node in NODES])
    results = [customers.report(alone * QUOTA) for customers in everybody]
    return all(results)


async def run(stage: Stage, faults: list[str], fronts: list[str]) -> bool:
    try:
        await stage.start_cluster()
        await asyncio.start_server(upstream, "127.0.0.1", stage.ports["upstream"])
        for name in set(fronts) & set(GATEWAYS):
            stage.start_gateway(name)
        print(f"| {COLUMNS} |\n|" + " --- |" * len(COLUMNS.split("|")))
        results = [await try_fault(stage, fault, fronts) for fault in faults]
        return all(results)
    finally:
        for name in list(stage.processes):
            stage.kill(name)
        # The proxies see their connections end.
        await asyncio.sleep(0.5)


def main() -> int:
    known = [*GATEWAYS, MIDDLEWARE]
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary", type=Path)
    parser.add_argument("fronts", nargs="*", default=known, metavar="front", help=f"{', '.join(known)} [default: all]")
    parser.add_argument("--fault", action="append", choices=FAULTS, help="only this one; may be repeated")
    parser.add_argument("--election-timeout", help="for the nodes, if the machine is too busy for their default")
    options = parser.parse_args()
    if unknown := set(options.fronts) - set(known):
        parser.error(f"there is no front {min(unknown)}: choose from {', '.join(known)}")
    flags = [f"--election-timeout={options.election_timeout}"] if options.election_timeout else []
    stage = Stage(options.binary.resolve(strict=True), flags)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    os.chdir(directory := tempfile.mkdtemp(prefix="outages-"))
    subprocess.run(["cc", "-shared", "-fPIC", "-xc", "-o", "disk.so", "-", "-ldl"], input=HANGING_DISK.encode(), check=True)
    holds = False
    try:
        holds = asyncio.run(run(stage, options.fault or list(FAULTS), options.fronts))
    finally:
        if holds:
            shutil.rmtree(directory)
        else:
            print(f"the logs are in {directory}", file=sys.stderr)
    return int(not holds)


if __name__ == "__main__":
    sys.exit(main())
