#!/usr/bin/env python3
"""Compares the limiters for Spring Cloud Gateway: RedisRateLimiter with two replicas, and Tollkeeper on three nodes.

    CLIENTS_WORK=target/clients clients/java/tests/app install
    benches/spring_gateway.py target/release/tollkeeper

The script needs Linux and `redis-server`, and takes about four minutes. The method and the results are in
clients/java/spring-cloud-gateway/README.md.

This process is both the load generator and the upstream server, and competes with the gateway for CPU time.
On a busy machine, latencies are distorted more than CPU times, and the JIT compiler needs a longer warm-up.
"""

import argparse
import asyncio
import itertools
import os
import re
import shutil
import socket
import statistics
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import NamedTuple

sys.path.append(str(Path(__file__).resolve().parents[1] / "tests/support"))
import servers
from harness import is_listening, start_server
from servers import LOOPBACK, require

CONNECTIONS = (32, 1)
KEYS = itertools.cycle(range(1000))
RATE, BURST = 1000, 60_000
# A node replicates the charges of its quota shares within 100 ms, and that work belongs to the measurement.
FLUSH_SECONDS = 0.15
HEAD_END, BODY = b"\r\n\r\n", b"ok"
# The limiters omit this header, or send -1, if they fail open.
DECIDED = re.compile(rb"\r\nx-ratelimit-remaining: \d", re.IGNORECASE)
JVM_OPTIONS = ("-Xms512m", "-Xmx512m", "-XX:+AlwaysPreTouch", "-XX:-UseDynamicNumberOfCompilerThreads")
LIMITERS = {
    "none": "None",
    "redis": "`RedisRateLimiter`",
    "inline": "`TollkeeperRateLimiter`",
    "log": "Policy filter, Raft log",
    "memory": 'Policy filter, `answer = "memory"`',
}
POLICY = "schema = 1\n" + "".join(
    f"""[api.{answer}]
limit.calls = {{ per = ["key"], bucket = "{RATE}/s burst {BURST}", answer = "{answer}" }}
[api.{answer}.headers.always]
X-RateLimit-Remaining = "{{calls.remaining}}"
X-RateLimit-Replenish-Rate = "{RATE}"
X-RateLimit-Burst-Capacity = "{BURST}"
X-RateLimit-Requested-Tokens = "1"
"""
    for answer in ("log", "memory")
)


class Sample(NamedTuple):
    """One limiter's result in one round. All times are in microseconds per request."""

    rate: float
    gateway_cpu: float
    server_cpu: float
    median: float
    p99: float


def spawn(stack: ExitStack, command: Sequence[str], directory: Path, is_ready: Callable[[], bool]) -> int:
    """Starts a process, and returns its id once the process is ready."""
    log = directory / f"{command[0]}.log"
    return start_server(stack, command, log, is_ready, seconds=servers.PATIENCE_SECONDS, cwd=directory).pid


def start_redis(stack: ExitStack, directory: Path, port: int, primary: int) -> int:
    def is_ready() -> bool:
        with socket.create_connection((LOOPBACK, port)) as connection:
            connection.sendall(servers.resp("INFO replication"))
            return bool(re.search(rb"role:master|master_link_status:up", connection.recv(65536)))

    command = ["redis-server", "--bind", LOOPBACK, "--port", str(port), "--save", "", "--dbfilename", f"{port}.rdb"]
    command += ["--repl-diskless-sync-delay", "0"] if port == primary else ["--replicaof", LOOPBACK, str(primary)]
    return spawn(stack, command, directory, is_ready)


def filter_settings(limiter: str) -> list[str]:
    if limiter == "none":
        return []
    resolver = "args.key-resolver=#{@apiKey}"
    if limiter in ("log", "memory"):
        return ["name=Tollkeeper", resolver, f"args.api={limiter}"]
    bean = "redisRateLimiter" if limiter == "redis" else "tollkeeperRateLimiter"
    rates = [f"args.redis-rate-limiter.replenishRate={RATE}", f"args.redis-rate-limiter.burstCapacity={BURST}"]
    return ["name=RequestRateLimiter", resolver, f"args.rate-limiter=#{{@{bean}}}", *rates]


def start_gateway(stack: ExitStack, jar: Path, nodes: Sequence[servers.Node], ports: servers.Ports) -> int:
    command = ["java", *JVM_OPTIONS, "-jar", str(jar), f"--server.port={ports['gateway']}"]
    command += [f"--spring.data.redis.host={LOOPBACK}", f"--spring.data.redis.port={ports['primary']}"]
    command += ["--tollkeeper.servers=" + ",".join(node.address("listen") for node in nodes), "--tollkeeper.timeout=30s"]
    # The gateway tries the routes in order, so each later limiter pays for one more predicate.
    for index, limiter in enumerate(LIMITERS):
        settings = [f"id={limiter}", f"uri=http://{LOOPBACK}:{ports['upstream']}", f"predicates[0]=Path=/{limiter}"]
        settings += [f"filters[0].{setting}" for setting in filter_settings(limiter)]
        command += [f"--spring.cloud.gateway.server.webflux.routes[{index}].{setting}" for setting in settings]
    return spawn(stack, command, nodes[0].directory, lambda: is_listening(ports["gateway"]))


def cpu_seconds(pids: Sequence[int]) -> float:
    """Returns the CPU time of these processes, without the threads of the JIT compiler."""
    seconds = 0.0
    for pid in pids:
        seconds += time.clock_gettime(~pid << 3 | 2)
        for thread in Path(f"/proc/{pid}/task").iterdir():
            with suppress(FileNotFoundError, ProcessLookupError):
                if "Compiler" in (thread / "comm").read_text():
                    seconds -= int((thread / "schedstat").read_text().split()[0]) / 1e9
    return seconds


async def serve_upstream(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with closing(writer), suppress(asyncio.IncompleteReadError, asyncio.CancelledError, ConnectionError):
        while await reader.readuntil(HEAD_END):
            writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 2" + HEAD_END + BODY)


async def call_until(limiter: str, port: int, ends_at: float) -> list[float]:
    """Sends requests on one connection, and returns their latencies. A request without a decision is an error."""
    reader, writer = await asyncio.open_connection(LOOPBACK, port)
    latencies = []
    with closing(writer):
        while (sent_at := time.monotonic()) < ends_at:
            writer.write(f"GET /{limiter} HTTP/1.1\r\nHost: bench\r\nX-Api-Key: k{next(KEYS)}\r\n\r\n".encode())
            head = await reader.readuntil(HEAD_END)
            require(head.startswith(b"HTTP/1.1 200") and bool(DECIDED.search(head)) == (limiter != "none"), head)
            await reader.readexactly(len(BODY))
            latencies.append((time.monotonic() - sent_at) * 1e6)
    return latencies


async def measure(limiter: str, port: int, connections: int, seconds: float, pids: Sequence[list[int]]) -> Sample:
    """Runs one limiter's part of a round. `pids` has the gateway's process, and then the limiter's servers."""
    before = [cpu_seconds(group) for group in pids]
    began = time.monotonic()
    calls = asyncio.gather(*(call_until(limiter, port, began + seconds) for _ in range(connections)))
    latencies = sorted(itertools.chain(*await asyncio.wait_for(calls, seconds + servers.PATIENCE_SECONDS)))
    count = len(latencies)
    rate = count / (time.monotonic() - began)
    await asyncio.sleep(FLUSH_SECONDS)
    gateway, server = ((cpu_seconds(group) - used) / count * 1e6 for group, used in zip(pids, before))
    return Sample(rate, gateway, server, latencies[count // 2], latencies[count * 99 // 100])


def print_table(samples: dict[int, dict[str, list[Sample]]]) -> None:
    print(
        "| Connections | Limiter | Requests per second | Added gateway CPU (µs) | Server CPU (µs) "
        "| Total added CPU (µs), with quartiles | Median (ms) | p99 (ms) |"
    )
    print("| ---: | --- |" + " ---: |" * 6)
    for connections, limiters in samples.items():
        for limiter, rounds in limiters.items():
            middle = Sample(*map(statistics.median, zip(*rounds)))
            added = [own.gateway_cpu - bare.gateway_cpu for own, bare in zip(rounds, limiters["none"])]
            low, total, high = statistics.quantiles(cpu + own.server_cpu for cpu, own in zip(added, rounds))
            cpu = f"{statistics.median(added):.0f} | {middle.server_cpu:.0f} | {total:.0f} ({low:.0f} to {high:.0f})"
            if limiter == "none":
                cpu = f"baseline: {middle.gateway_cpu:.0f} | |"
            latency = f"{middle.median / 1000:.2f} | {middle.p99 / 1000:.2f}"
            print(f"| {connections} | {LIMITERS[limiter]} | {middle.rate:,.0f} | {cpu} | {latency} |")


async def compare(stack: ExitStack, jar: Path, options: argparse.Namespace) -> None:
    nodes = stack.enter_context(servers.planned(options.binary, POLICY, 3))
    servers.start(nodes)
    ports = servers.Ports()
    redis = [start_redis(stack, nodes[0].directory, ports[name], ports["primary"]) for name in ("primary", "a", "b")]
    stack.enter_context(closing(await asyncio.start_server(serve_upstream, LOOPBACK, ports["upstream"])))
    gateway = start_gateway(stack, jar, nodes, ports)
    pids = {limiter: [node.process.pid for node in nodes] for limiter in LIMITERS} | {"none": [], "redis": redis}

    async def run(limiter: str, connections: int) -> Sample:
        return await measure(limiter, ports["gateway"], connections, options.seconds, ([gateway], pids[limiter]))

    warm_at = time.monotonic() + options.warm_up
    while time.monotonic() < warm_at:
        for limiter in LIMITERS:
            await run(limiter, max(CONNECTIONS))
    samples: dict[int, dict[str, list[Sample]]] = {count: {name: [] for name in LIMITERS} for count in CONNECTIONS}
    order = list(LIMITERS)
    for _ in range(options.rounds):
        for connections, limiter in itertools.product(CONNECTIONS, order):
            samples[connections][limiter].append(await run(limiter, connections))
        order.append(order.pop(0))
    print_table(samples)
    print(f"\nLoad average: {os.getloadavg()[0]:.1f}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary", help="the program tollkeeper")
    parser.add_argument("--rounds", type=int, default=10, help="default: 10")
    parser.add_argument("--seconds", type=float, default=1, help="the duration of each measurement (default: 1)")
    parser.add_argument("--warm-up", type=float, default=110, help="in seconds (default: 110)")
    options = parser.parse_args()
    require(options.rounds >= 3 and options.seconds > 0, "--rounds must be at least 3, and --seconds positive")
    for program in (options.binary, "java", "redis-server"):
        require(bool(shutil.which(program)), f"cannot find {program}")
    work = os.environ.get("CLIENTS_WORK", Path(__file__).resolve().parents[1] / "target/clients")
    jar = Path(work, "java/applications/benchmark/target/app.jar").resolve()
    require(jar.exists(), f"cannot find {jar}; run CLIENTS_WORK={work} clients/java/tests/app install")
    with ExitStack() as stack:
        asyncio.run(compare(stack, jar, options))


if __name__ == "__main__":
    main()
