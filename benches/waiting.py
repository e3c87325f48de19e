#!/usr/bin/env python3
"""Usage: waiting.py [--seconds S] BINARY

Measures callers that wait for permits in a cluster of three nodes. 50 callers share 5 permits, and work for 100 ms.

- At the leader, through the Python client and through nginx with the configuration of the forward-auth guide: the
  fraction of the permits' time that is used, the denials, and the callers who overtook an earlier one.
- Spread over all nodes: each node's share of the permits.
- 400 waiters on one connection beside 5,000 checks per second: the latency of those checks, and the sessions opened.
- 200 waiters on a full counter: the log entries that they add.

A busy machine lowers the utilization, and can reorder callers before they reach the node.
"""

import argparse
import asyncio
import re
import shutil
import sys
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass
from pathlib import Path

from servers import LOOPBACK, Node, Ports, planned, require, start

ROOT = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(ROOT / "clients/python"))
from tollkeeper import AsyncClient

CALLERS = 50
PERMITS = 5
WORK_SECONDS = 0.1
POLICY = f"""schema = 1
api.shop.attribute.key = {{ header = "X-Key" }}
api.shop.limit.model = {{ per = ["key"], concurrent = {PERMITS}, lease = "2min", delay = "60s" }}
api.other.limit.calls = {{ per = ["key"], bucket = "1000000/min" }}
"""

# Calls that begin or are admitted within this time of each other count as simultaneous.
TIE_SECONDS = 0.02
OTHER_CHECKS_PER_SECOND = 5000

# Makes one call. Returns when its work began, or None if it was denied.
Call = Callable[[], Awaitable[float | None]]


@dataclass
class Served:
    route: int
    arrived_at: float
    admitted_at: float | None


def attributes(key: str) -> dict[str, str]:
    return {"method": "GET", "path": "/", "key": key}


def metric(node: Node, name: str) -> float:
    found = re.search(rf"^tollkeeper_{name} (\S+)", node.get("/metrics").decode(), re.MULTILINE)
    return float(found[1]) if found else 0


def through_client(client: AsyncClient, key: str = "k") -> Call:
    async def call() -> float | None:
        answer = await client.check("shop", attributes(key), can_wait=True)
        require(not answer.failed_open, "a check has failed open")
        if answer.permit is None:
            return None
        admitted_at = time.monotonic()
        await asyncio.sleep(WORK_SECONDS)
        await client.release(answer.permit)
        return admitted_at

    return call


async def run_callers(routes: Sequence[Call], callers: int, seconds: float) -> list[Served]:
    """Divides the callers among the routes. Each caller makes one call after another."""
    served: list[Served] = []
    ends_at = time.monotonic() + seconds

    async def caller(route: int) -> None:
        while (arrived_at := time.monotonic()) < ends_at:
            served.append(Served(route, arrived_at, await routes[route]()))

    await asyncio.gather(*(caller(number % len(routes)) for number in range(callers)))
    return served


async def report_use(name: str, routes: Sequence[Call], seconds: float) -> None:
    began = time.monotonic()
    served = await run_callers(routes, CALLERS, seconds)
    admitted = [(call.arrived_at, call.admitted_at, call.route) for call in served if call.admitted_at is not None]
    used = len(admitted) * WORK_SECONDS / (PERMITS * (time.monotonic() - began))
    overtaking = sum(
        any(arrived - other[0] > TIE_SECONDS and other[1] - at > TIE_SECONDS for other in admitted)
        for arrived, at, _ in admitted
    )
    line = f"{name}: {used:.1%} used, {len(served) - len(admitted)} denied, {overtaking} of {len(admitted)} overtook"
    if len(routes) > 1:
        contended = [route for _, at, route in admitted if at < began + seconds]
        shares = (f"{contended.count(route) / len(contended):.0%}" for route in range(len(routes)))
        line += f", shares {' '.join(shares)} with the leader first"
    print(line, flush=True)


async def measure_clients(name: str, nodes: Sequence[Node], seconds: float) -> None:
    async with AsyncExitStack() as stack:
        clients = [AsyncClient(node.address("listen"), prefer_leader=False) for node in nodes]
        await report_use(name, [through_client(await stack.enter_async_context(one)) for one in clients], seconds)


async def measure_nginx(leader: Node, seconds: float) -> None:
    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        admitted_at = time.monotonic()
        await asyncio.sleep(WORK_SECONDS)
        writer.write(f"HTTP/1.0 200 OK\r\nContent-Length: 20\r\n\r\n{admitted_at:020.6f}".encode())
        writer.close()

    async def call() -> float | None:
        reader, writer = await asyncio.open_connection(LOOPBACK, ports["nginx"])
        writer.write(b"GET / HTTP/1.0\r\nHost: shop\r\nX-Key: k\r\n\r\n")
        head, _, body = (await reader.read()).partition(b"\r\n\r\n")
        writer.close()
        return float(body) if head.startswith(b"HTTP/1.1 200") else None

    ports = Ports()
    async with await asyncio.start_server(serve, LOOPBACK, ports["app"]):
        config = (ROOT / "docs/guides/forward-auth.md").read_text().split("file=nginx.conf\n")[1].split("```")[0]
        config = re.sub(r".*listen 127.0.0.1:7481.*\n", "", config).replace("read_timeout 3s", "read_timeout 70s")
        for port, free in (7443, leader.ports["http"]), (7480, ports["nginx"]), (7481, ports["app"]):
            config = config.replace(f":{port};", f":{free};")
        (leader.directory / "nginx.conf").write_text(config)
        # As root, nginx runs its workers as another user.
        leader.directory.chmod(0o755)
        command = ["nginx", "-p", str(leader.directory), "-c", "nginx.conf", "-e", "stderr", "-g", "daemon off;"]
        nginx = await asyncio.create_subprocess_exec(*command)
        try:
            await asyncio.sleep(1)
            await report_use("nginx at the leader", [call], seconds)
        finally:
            nginx.terminate()
            await nginx.wait()


def count_sessions(node: Node) -> int:
    name = f"backup-{time.monotonic_ns()}"
    node.run("backup", name)
    return int(node.json(f"snapshot inspect {name}")["sessions"])


async def measure_other_checks(leader: Node, seconds: float) -> None:
    sessions = count_sessions(leader)
    async with AsyncClient(leader.address("listen")) as client:

        async def timed_check() -> float:
            began = time.monotonic()
            answer = await client.check("other", attributes("k"))
            require(answer.allowed and not answer.failed_open, "another check got no exact allow")
            return time.monotonic() - began

        waiting = asyncio.create_task(run_callers([through_client(client, key) for key in "abcdefgh"], 440, seconds))
        began, checks = time.monotonic(), []
        for batch in range(int(seconds * 100)):
            await asyncio.sleep(max(0, began + batch / 100 - time.monotonic()))
            checks += [asyncio.create_task(timed_check()) for _ in range(OTHER_CHECKS_PER_SECOND // 100)]
        latencies = sorted(await asyncio.gather(*checks))
        rate, waiters = len(checks) / (time.monotonic() - began), metric(leader, "permit_waiters")
        denied = sum(call.admitted_at is None for call in await waiting)

    median, p99 = (latencies[int(len(latencies) * part)] * 1e3 for part in (0.5, 0.99))
    print(
        f"{waiters:.0f} waiters on one connection: {denied} denied, {rate:.0f} other checks per second at "
        f"{median:.1f} ms (p99 {p99:.1f} ms), {count_sessions(leader) - sessions} sessions opened",
        flush=True,
    )


async def measure_log(leader: Node, seconds: float) -> None:
    async def entries_while_idle() -> float:
        await asyncio.sleep(1)
        before = metric(leader, "cluster_applied_index")
        await asyncio.sleep(seconds)
        return metric(leader, "cluster_applied_index") - before

    async with AsyncClient(leader.address("listen")) as client:
        for _ in range(PERMITS):
            await client.check("shop", attributes("full"))
        alone = await entries_while_idle()
        waiting = [asyncio.create_task(client.check("shop", attributes("full"), can_wait=True)) for _ in range(200)]
        entries = await entries_while_idle()
        print(f"{metric(leader, 'permit_waiters'):.0f} idle waiters: {entries:.0f} log entries, {alone:.0f} without")
        for check in waiting:
            check.cancel()


def main() -> None:
    parser = argparse.ArgumentParser(usage=__doc__)
    parser.add_argument("--seconds", type=float, default=10)
    parser.add_argument("binary")
    options = parser.parse_args()

    with planned(options.binary, POLICY, 3) as nodes:
        for node in nodes:
            node.listeners.append("http")
            node.flags += [f"--http-trusted={LOOPBACK}", "--http-hold=60s"]
        start(nodes)
        nodes.sort(key=lambda node: -metric(node, "cluster_leader"))

        asyncio.run(measure_clients("client at the leader", nodes[:1], options.seconds))
        if shutil.which("nginx"):
            asyncio.run(measure_nginx(nodes[0], options.seconds))
        else:
            print("nginx at the leader: skipped, because nginx is not on the PATH")
        asyncio.run(measure_clients("clients at all nodes", nodes, options.seconds))
        asyncio.run(measure_other_checks(nodes[0], options.seconds))
        asyncio.run(measure_log(nodes[0], options.seconds))


if __name__ == "__main__":
    main()
