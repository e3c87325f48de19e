#!/usr/bin/env python3
"""Usage: distance.py [--seconds S] BINARY...

Measures the latency of checks at the leader of three distant nodes, through one connection of the Python client:
a lone check, and checks at a steady rate. Relays in another process delay the traffic between the nodes. The client
and the relays need a core of their own at 2,000 checks per second, so a busy machine inflates that row.
"""

import argparse
import asyncio
import multiprocessing
import queue
import socket
import statistics
import sys
import threading
import time
from contextlib import suppress
from pathlib import Path

from servers import LOOPBACK, Node, planned

sys.path.insert(0, str(Path(__file__).resolve().parent.parent / "clients/python"))
from tollkeeper import AsyncClient

POLICY = 'schema = 1\napi.shop.limit.key = { per = ["key"], bucket = "100000/min" }\n'
ROUND_TRIPS = (0.010, 0.070)
RATES = (100, 2000)
LONE_CHECKS = 15

# The nodes measure their distance once per second.
SETTLE_SECONDS = 3


def pump(source: socket.socket, sink: socket.socket, delay: float) -> None:
    delayed: queue.SimpleQueue[tuple[float, bytes]] = queue.SimpleQueue()

    def deliver() -> None:
        with suppress(OSError):
            while (item := delayed.get())[1]:
                time.sleep(max(0, item[0] - time.monotonic()))
                sink.sendall(item[1])
            sink.shutdown(socket.SHUT_WR)

    sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    threading.Thread(target=deliver, daemon=True).start()
    with suppress(OSError):
        while data := source.recv(1 << 16):
            delayed.put((time.monotonic() + delay, data))
    delayed.put((0, b""))


def relay(listener: socket.socket, port: int, delay: float) -> None:
    while True:
        near, _ = listener.accept()
        with suppress(OSError):
            far = socket.create_connection((LOOPBACK, port))
            for source, sink in (near, far), (far, near):
                threading.Thread(target=pump, args=(source, sink, delay), daemon=True).start()


def start_apart(nodes: list[Node], round_trip: float) -> Node:
    """Starts a cluster whose nodes reach each other through relays, and returns the leader."""
    members = []
    for node in nodes:
        node.flags.append("--election-timeout=1s")
        node.start()
        node.wait_for("/livez")
        listener = socket.create_server((LOOPBACK, 0))
        arguments = (listener, node.ports["peer-listen"], round_trip / 2)
        multiprocessing.Process(target=relay, args=arguments, daemon=True).start()
        members.append(f"--member={node.number}={LOOPBACK}:{listener.getsockname()[1]}")

    nodes[0].run("cluster init", *members)
    for node in nodes:
        node.wait_for("/readyz")
    time.sleep(SETTLE_SECONDS)
    return next(node for node in nodes if b"\ntollkeeper_cluster_leader 1" in node.get("/metrics"))


async def measure(leader: Node, seconds: float) -> list[float]:
    """Returns the median latency of a lone check, and then that at each rate."""
    async with AsyncClient(leader.address("listen")) as client:

        async def timed_check(number: int) -> float:
            began = time.monotonic()
            answer = await client.check("shop", {"method": "GET", "path": "/", "key": str(number % 100)})
            if not answer.allowed or answer.failed_open:
                sys.exit("a check got no exact allow")
            return time.monotonic() - began

        medians = [statistics.median([await timed_check(number) for number in range(LONE_CHECKS)])]
        for rate in RATES:
            began, checks = time.monotonic(), []
            for number in range(int(rate * seconds)):
                await asyncio.sleep(max(0, began + number / rate - time.monotonic()))
                checks.append(asyncio.create_task(timed_check(number)))
            medians.append(statistics.median(await asyncio.gather(*checks)))
        return medians


def main() -> None:
    parser = argparse.ArgumentParser(usage=__doc__)
    parser.add_argument("--seconds", type=float, default=3)
    parser.add_argument("binaries", nargs="+")
    options = parser.parse_args()

    for round_trip in ROUND_TRIPS:
        for binary in options.binaries:
            with planned(binary, POLICY, 3) as nodes:
                lone, *loaded = asyncio.run(measure(start_apart(nodes, round_trip), options.seconds))
            for child in multiprocessing.active_children():
                child.terminate()

            rows = (f"{rate}/s {at * 1e3:5.1f} ms ({at / lone:.2f})" for rate, at in zip(RATES, loaded, strict=True))
            print(f"{round_trip * 1e3:.0f} ms apart: lone {lone * 1e3:5.1f} ms, {', '.join(rows)}  {binary}", flush=True)


if __name__ == "__main__":
    main()
