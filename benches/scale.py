#!/usr/bin/env python3
"""Measures each admin command at two sizes, and how long it makes others wait.

It starts fresh servers with N and with 10 N counters, identities, overrides, reservations or Redis
keys. Overrides have a tenth of these numbers. Reservations have a quarter, because a server holds at
most half a million; they all belong to the subject that `usage` shows.

Each command runs once. Its CPU time is that of all servers together, kernel included, and includes
what the probe costs: see the row `idle`. Memory is the highest resident size of any server. The probe
asks for a check and for /livez every 5 ms, at the node that takes the command, which is the leader.

Servers, commands and probe share the machine's cores, and the data directories share the disk of the
current directory. A single slow answer may be the machine's fault, so repeat a run that surprises you.

With --import it imports 10 N identities and N overrides into three nodes instead. Then it restarts
them and adds a fourth, and checks the counts and a sample of decisions at each node.
"""

import argparse
import json
import random
import signal
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import islice
from pathlib import Path
from threading import Event
from typing import NamedTuple

from servers import (
    PATIENCE_SECONDS,
    Node,
    planned,
    read_until_pong,
    require,
    resp,
    start,
    until,
)

PROBE_PAUSE_SECONDS = 0.005
# The probe goes on for this long after a command, because a server may answer before it is done.
AFTERMATH_SECONDS = 0.1
# Two waits that differ by less than this count as equal.
NOISE_MS = 10
FILL_CONNECTIONS, FILL_PIPELINE = 32, 200
SAMPLES = 200

TIERS = {"basic": 100, "pro": 1000}
POLICY = """schema = 1
[api.shop]
subject.account = ["api_key"]
tiers = { basic = "Basic", pro = "Pro" }
limit.plan = { on = "/plan", per = ["account"], align = "first", fixed.tier = { basic = "100/day", pro = "1000/day" } }
limit.team = { on = "/team", per = ["team"], align = "first", fixed = "1000000000/day" }
headers.preset = "x-ratelimit"
[api.probe]
limit.all = { per = ["team"], bucket = "1000000/s", when_unavailable = "deny" }
"""


def configure(node: Node) -> None:
    node.has_data = True
    node.listeners.append("resp")
    node.flags.append("--resp-max-bytes=4GiB")
    node.variables["TOLLKEEPER_LOG"] = "error"


@contextmanager
def servers(binary: str, count: int, policy: str = POLICY) -> Iterator[list[Node]]:
    """Starts a single node or a cluster with room for much data, on the disk of the current directory."""
    with planned(binary, policy, count, parent=".") as nodes:
        for node in nodes:
            configure(node)
        if count == 1:
            nodes[0].flags.append("--snapshot-interval=1h")
        start(nodes)
        yield nodes


def start_another(nodes: list[Node]) -> None:
    """Appends a node that waits to be added to the cluster."""
    nodes.append(Node(nodes[0].binary, nodes[0].directory, len(nodes) + 1, in_cluster=True))
    configure(nodes[-1])
    nodes[-1].start()


def leader(nodes: list[Node]) -> Node:
    if len(nodes) == 1:
        return nodes[0]
    nodes[0].wait_for("/readyz")
    number: int | None = nodes[0].json("cluster status")["leader"]
    return nodes[number - 1] if number else leader(nodes)


def pipeline(node: Node, commands: Iterable[str], success: bytes) -> None:
    """Sends commands of the Redis protocol. Each reply must contain `success` once."""
    left = iter(commands)
    with ExitStack() as stack:
        connections = [stack.enter_context(node.connect_resp()) for _ in range(FILL_CONNECTIONS)]
        while any(batches := [list(islice(left, FILL_PIPELINE)) for _ in connections]):
            for connection, batch in zip(connections, batches, strict=True):
                connection.sendall(b"".join(map(resp, [*batch, "PING"])))
            for connection, batch in zip(connections, batches, strict=True):
                replies = read_until_pong(connection)
                require(replies.count(success) == len(batch), f"{batch[:1]} and the next got {replies[-300:]!r}")


def tier_of(account: int) -> str:
    return list(TIERS)[account % len(TIERS)]


def quota_of(team: int) -> int:
    return 1000 + team % 997


def write_identities(node: Node, count: int) -> None:
    """Each account has two keys."""
    rows = (f"key-{key},account-{key // 2},{tier_of(key // 2)}\n" for key in range(count))
    (node.directory / "identity.csv").write_text("api_key,account,tier\n" + "".join(rows))


def write_overrides(node: Node, count: int) -> None:
    rows = (f"shop.team,team-{team},{quota_of(team)}/day\n" for team in range(count))
    (node.directory / "override.csv").write_text("limit,team,quota\n" + "".join(rows))


def fill_counters(node: Node, count: int) -> None:
    pipeline(node, (f"TOLL.CHECK shop GET /team team team-{team}" for team in range(count)), b"\r\nallow\r\n")


def fill_identities(node: Node, count: int) -> None:
    write_identities(node, count)
    node.run("identity import identity.csv")


def fill_overrides(node: Node, count: int) -> None:
    write_overrides(node, count)
    node.run("override import override.csv")


def fill_reservations(node: Node, count: int) -> None:
    pipeline(node, ("TOLL.RESERVE shop GET /team team team-0" for _ in range(count)), b"\r\nopen\r\n")


def fill_redis_keys(node: Node, count: int) -> None:
    pipeline(node, (f"INCR key-{key}" for key in range(count)), b":1\r\n")


# How to make the records of each kind, and by what N is divided for them.
KINDS: dict[str, tuple[Callable[[Node, int], None], int]] = {
    "counters": (fill_counters, 1),
    "identities": (fill_identities, 1),
    "overrides": (fill_overrides, 10),
    "reservations": (fill_reservations, 4),
    "Redis keys": (fill_redis_keys, 1),
}


def change_policy(node: Node, in_cluster: bool) -> None:
    (node.directory / "policy.toml").write_text(POLICY.replace("1000000000/day", "2000000000/day"))
    if in_cluster:
        node.run("policy apply policy.toml")
        return
    node.process.send_signal(signal.SIGHUP)
    until("the policy is reloaded", lambda: json.loads(node.get("/v1/status"))["policy"]["reloads"])


def commands(node: Node, in_cluster: bool) -> dict[str, Callable[[], object]]:
    """The commands by name, in the order in which they run."""
    lines = {
        "snapshot now": "",
        "backup": "scale.backup",
        "status": "",
        "top": "",
        "usage shop": "team=team-0",
        "usage redis": "key=key-1",
        "explain": "shop /team team=team-0",
        "set": "shop /team team=team-0 --used 5",
        "reset": "shop /team team=team-0",
        "override set": "shop.team team=new 5/day",
        "override list": "",
        "override export": "override.jsonl",
        "override import": "override.jsonl --replace",
        "override remove": "shop.team team=new",
        "identity put": "api_key=new account=account-0 tier=pro",
        "identity list": "",
        "identity export": "identity.jsonl",
        "identity import": "identity.jsonl --replace",
        "identity remove": "api_key=new",
    }
    if in_cluster:
        lines |= {"cluster status": "", "cluster snapshot": ""}
    return {
        "idle": lambda: time.sleep(AFTERMATH_SECONDS),
        **{name: partial(node.run, f"{name} {rest}") for name, rest in lines.items()},
        "/metrics": lambda: node.get("/metrics"),
        "console": lambda: node.get("/v1/console", {"page": "overview"}),
        "new policy": lambda: change_policy(node, in_cluster),
        "FLUSHDB": lambda: node.redis("FLUSHDB"),
    }


class Figures(NamedTuple):
    seconds: float
    cpu_ms: float
    megabytes: float
    slowest_ms: float
    # Probes that got no decision.
    failures: int


def probe(node: Node, has_begun: Event, is_over: Event) -> tuple[float, int]:
    """Returns the slowest answer in seconds, and how many checks were not allowed."""
    slowest, failures = 0.0, 0
    check = resp("TOLL.CHECK probe GET / team probe") + resp("PING")
    with node.connect_resp() as redis, node.connect_http() as admin:
        while not is_over.wait(PROBE_PAUSE_SECONDS):
            began = time.perf_counter()
            redis.sendall(check)
            failures += b"\r\nallow\r\n" not in read_until_pong(redis)
            between = time.perf_counter()
            admin.request("GET", "/livez")
            admin.getresponse().read()
            # The admin port ends a connection after 20 s, so each probe opens its own.
            admin.close()
            if has_begun.is_set():
                slowest = max(slowest, between - began, time.perf_counter() - between)
            has_begun.set()
    return slowest, failures


def measure(nodes: list[Node], asked: Node, command: Callable[[], object]) -> Figures:
    has_begun, is_over = Event(), Event()
    with ThreadPoolExecutor(1) as pool:
        probing = pool.submit(probe, asked, has_begun, is_over)
        try:
            require(has_begun.wait(PATIENCE_SECONDS), "the probe gets no answer")
            for node in nodes:
                node.reset_peak()
            cpu, began = sum(node.cpu_seconds() for node in nodes), time.perf_counter()
            command()
            seconds = time.perf_counter() - began
            time.sleep(AFTERMATH_SECONDS)
        finally:
            is_over.set()
        slowest, failures = probing.result()
    cpu = sum(node.cpu_seconds() for node in nodes) - cpu
    return Figures(seconds, cpu * 1e3, max(node.megabytes("VmHWM") for node in nodes), slowest * 1e3, failures)


def measure_all(binary: str, count: int, fill: Callable[[Node, int], None], size: int) -> dict[str, Figures]:
    with servers(binary, count) as nodes:
        fill(leader(nodes), size)
        node = leader(nodes)
        return {name: measure(nodes, node, command) for name, command in commands(node, count > 1).items()}


def print_table(binary: str, count: int, n: int) -> None:
    print("Each cell has the figure at N, and the one at 10 N.\n")
    print("| records | command | seconds | CPU ms | memory MB | slowest probe ms | note |")
    print("| --- " * 7 + "|")
    for kind, (fill, divisor) in KINDS.items():
        size = max(n // divisor, 1)
        small, large = (measure_all(binary, count, fill, times * size) for times in (1, 10))
        for name in small:
            at_n, at_10n = small[name], large[name]
            cells = [f"{at_n[at]:,.{digits}f} → {at_10n[at]:,.{digits}f}" for at, digits in enumerate((2, 0, 0, 1))]
            notes = {
                "CPU grows faster than the records": at_10n.cpu_ms > 15 * at_n.cpu_ms,
                "waits longer than for a snapshot": at_10n.slowest_ms > large["snapshot now"].slowest_ms + NOISE_MS,
                "the probe got no decision": at_n.failures + at_10n.failures > 0,
            }
            note = "; ".join(text for text, holds in notes.items() if holds)
            print(f"| {size:,} → {10 * size:,} {kind} | {name} | {' | '.join(cells)} | {note} |", flush=True)


def verify(node: Node, identities: int, overrides: int) -> None:
    """Checks a node's counts, and that a sample of keys and teams has the quotas of the files."""

    def limit(path: str, **attributes: str) -> int:
        request = {"api": "shop", "method": "GET", "path": path, "attributes": attributes}
        answer = json.loads(node.get("/v1/check", request))
        require(answer["decision"] == "allow" and answer["error"] is None, answer)
        return int(answer["headers"]["X-RateLimit-Limit"])

    node.wait_for("/readyz")
    # Once this is answered, the node has applied all that came before.
    limit("/team", team="other")
    policy = node.json("status")["policy"]
    require((policy["identities"], policy["overrides"]) == (identities, overrides), policy)
    chance = random.Random(1)
    for key in {0, identities - 1, *chance.choices(range(identities), k=SAMPLES)}:
        require(limit("/plan", api_key=f"key-{key}") == TIERS[tier_of(key // 2)], f"key-{key} has a wrong tier")
    for team in {0, overrides - 1, *chance.choices(range(overrides), k=SAMPLES)}:
        require(limit("/team", team=f"team-{team}") == quota_of(team), f"team-{team} has a wrong quota")


def print_import(binary: str, identities: int, overrides: int) -> None:
    print("| step | seconds | CPU s | memory MB | slowest probe ms | probes without a decision |")
    print("| --- " * 6 + "|")

    def step(name: str, command: Callable[[], object]) -> None:
        seconds, cpu_ms, megabytes, slowest_ms, failures = measure(nodes, leader(nodes), command)
        figures = f"{seconds:.1f} | {cpu_ms / 1e3:.1f} | {megabytes:,.0f} | {slowest_ms:,.0f} | {failures}"
        print(f"| {name} | {figures} |", flush=True)

    with servers(binary, 3) as nodes:
        write_identities(nodes[0], identities)
        write_overrides(nodes[0], overrides)
        step(f"import {identities:,} identities", lambda: leader(nodes).run("identity import identity.csv"))
        step(f"import {overrides:,} overrides", lambda: leader(nodes).run("override import override.csv"))
        for node in nodes:
            verify(node, identities, overrides)

        for node in nodes:
            node.kill()
        began = time.perf_counter()
        for node in nodes:
            node.start()
        for node in nodes:
            node.wait_for("/readyz")
        seconds, cpu = time.perf_counter() - began, sum(node.cpu_seconds() for node in nodes)
        megabytes = max(node.megabytes("VmHWM") for node in nodes)
        print(f"| restart all three after a kill | {seconds:.1f} | {cpu:.1f} | {megabytes:,.0f} | | |", flush=True)
        for node in nodes:
            verify(node, identities, overrides)

        # Without the start of the log, the new node needs a snapshot.
        step("cluster snapshot", lambda: leader(nodes).run("cluster snapshot"))
        start_another(nodes)
        nodes[3].wait_for("/livez")
        step("add a fourth node", lambda: leader(nodes).run("cluster add", nodes[3].member()))
        verify(nodes[3], identities, overrides)
    print("\nAfter the import, the restart and the join, the nodes had all records and the sampled quotas.")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary", metavar="BINARY", type=Path)
    parser.add_argument("--n", type=int, default=100_000, help="the smaller size (default: 100000)")
    parser.add_argument("--nodes", type=int, choices=(1, 3), default=1, help="for the table (default: 1)")
    parser.add_argument("--import", dest="imports", action="store_true", help="measure an import instead")
    options = parser.parse_args()
    if options.n < 10:
        parser.error(f"--n must be at least 10, but is {options.n}")
    binary = str(options.binary.resolve())
    if options.imports:
        print_import(binary, 10 * options.n, options.n)
    else:
        print_table(binary, options.nodes, options.n)


if __name__ == "__main__":
    main()
