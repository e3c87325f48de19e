#!/usr/bin/env python3
"""Compares bare FastAPI, FastAPI with our middleware, and FastAPI with slowapi on Redis.

    pip install fastapi==0.172.0 uvicorn==0.59.1 httptools==0.9.0 uvloop==0.24.0 slowapi==0.1.10 'redis[hiredis]==8.2.1'
    python benches/fastapi_limiters.py target/release/tollkeeper [ROUNDS] [SECONDS]

It needs Linux and `redis-server`. The applications take turns under the same load: 32 connections,
1,000 keys, and a limit that nobody reaches. Both limiters send limit, remaining and reset. slowapi
has its cheapest form, the decorator with a fixed window, and runs once more without headers, which
saves it two calls to Redis. Each figure is the median of the rounds.

The load comes from this process, so on a small or busy machine it lowers the requests per second.
CPU time suffers less from that.
"""

import asyncio
import contextlib
import importlib
import os
import re
import statistics
import sys
import time
from pathlib import Path
from typing import Any

sys.path.append(str(Path(__file__).resolve().parents[1] / "tests/support"))
from harness import free_port, is_listening, start_server
from servers import planned, start

CONNECTIONS, KEYS = 32, 1000
BARE, OURS, SLOWAPI, SLOWAPI_PLAIN = "None", "Tollkeeper", "slowapi on Redis", "slowapi on Redis, without headers"
POLICY = """schema = 1
[api.bench.headers]
preset = "x-ratelimit"
[api.bench.limit]
calls = { per = ["key"], fixed = "1000000/minute" }
"""


def serve(kind: str, port: int, limiter_port: int) -> None:
    # These are imported by name, so that the file's types can be checked without them.
    fastapi, uvicorn, slowapi = map(importlib.import_module, ["fastapi", "uvicorn", "slowapi"])
    sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "clients/python"))
    import tollkeeper

    async def hello(request: Any) -> Any:
        return fastapi.responses.PlainTextResponse("ok")

    hello.__annotations__ = {"request": fastapi.Request}
    app, endpoint = fastapi.FastAPI(), hello
    if kind == OURS:
        app.add_middleware(
            tollkeeper.ASGIMiddleware,
            api="bench",
            servers=f"127.0.0.1:{limiter_port}",
            attributes=lambda request: {"key": request.headers.get("x-api-key")},
        )
    elif kind != BARE:
        app.state.limiter = slowapi.Limiter(
            lambda request: request.headers.get("x-api-key"),
            storage_uri=f"redis://127.0.0.1:{limiter_port}",
            headers_enabled=kind == SLOWAPI,
        )
        endpoint = app.state.limiter.limit("1000000/minute")(hello)
    app.get("/hello")(endpoint)
    uvicorn.run(app, port=port, log_level="warning")


async def load(kind: str, port: int, seconds: float) -> int:
    """Returns how many requests were answered. A request that passed without a decision is an error."""

    async def visit(key: int) -> int:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        count = 0
        while time.monotonic() < ends_at:
            writer.write(b"GET /hello HTTP/1.1\r\nHost: bench\r\nX-Api-Key: k%d\r\n\r\n" % (key % KEYS))
            response = await reader.readuntil(b"\r\n\r\n")
            headers = 3 if kind in (OURS, SLOWAPI) else 0
            if not response.startswith(b"HTTP/1.1 200") or response.count(b"x-ratelimit-") != headers:
                raise RuntimeError(f"limiter {kind!r} answered {response!r}")
            await reader.readexactly(len("ok"))
            count, key = count + 1, key + CONNECTIONS
        writer.close()
        return count

    ends_at = time.monotonic() + seconds
    return sum(await asyncio.gather(*map(visit, range(CONNECTIONS))))


def cpu_seconds(pid: int | None) -> float:
    threads = Path(f"/proc/{pid}/task").glob("*/schedstat") if pid else ()
    return sum(int(thread.read_text().split()[0]) for thread in threads) / 1e9


def start_other(stack: contextlib.ExitStack, directory: Path, *command: str) -> tuple[int, int]:
    """Puts a free port in place of `PORT`. Returns the process id and the port once that is open."""
    port = free_port()
    arguments = [re.sub(r"\bPORT$", str(port), word) for word in command]
    return start_server(stack, arguments, directory / f"{port}.log", lambda: is_listening(port)).pid, port


def compare(program: str, rounds: int = 5, seconds: int = 2) -> None:
    with contextlib.ExitStack() as stack:
        [node] = stack.enter_context(planned(program, POLICY))
        start([node])
        ours = node.process.pid, node.ports["listen"]
        redis = start_other(stack, node.directory, "redis-server", "--bind", "127.0.0.1", "--port", "PORT", "--save", "")
        servers = {BARE: (None, 0), OURS: ours, SLOWAPI: redis, SLOWAPI_PLAIN: redis}
        this = sys.executable, "-B", os.path.abspath(__file__), "--serve"
        apps = {kind: start_other(stack, node.directory, *this, kind, "PORT", str(server[1])) for kind, server in servers.items()}
        figures: dict[str, list[list[float]]] = {kind: [] for kind in apps}
        for turn in [0.5] + [seconds] * rounds:
            for kind, (pid, port) in apps.items():
                pids = pid, servers[kind][0]
                before, began = [*map(cpu_seconds, pids)], time.monotonic()
                count = asyncio.run(load(kind, port, turn))
                rate = count / (time.monotonic() - began)
                micros = [(cpu_seconds(each) - used) / count * 1e6 for each, used in zip(pids, before)]
                figures[kind].append([rate, *micros])
    # The first round only warms up.
    medians = {kind: [*map(statistics.median, zip(*rows[1:]))] for kind, rows in figures.items()}
    print(
        "| Framework | Limiter | Requests per second | Application CPU per request (µs) "
        "| Limiter server CPU per request (µs) | Added CPU per request (µs) |"
    )
    print("| --- | --- | ---: | ---: | ---: | ---: |")
    for kind, (rate, app, server) in medians.items():
        print(f"| FastAPI | {kind} | {rate:,.0f} | {app:.0f} | {server:.0f} | {app + server - medians[BARE][1]:.0f} |")


if __name__ == "__main__":
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    elif sys.argv[1] == "--serve":
        serve(sys.argv[2], int(sys.argv[3]), int(sys.argv[4]))
    else:
        compare(sys.argv[1], *map(int, sys.argv[2:]))
