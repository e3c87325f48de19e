"""Runs the limiters for Java and Go through a failover, with a fixed address, in Sentinel mode and in cluster mode.

The references are a Redis with Sentinels and a Redis Cluster, whose masters are killed. Both wait 1 s for a
master. Tollkeeper runs with committed and with early replies. Its leader either transfers leadership or is killed.
The fixed address is that of the leader for a transfer, and of a follower for a kill. Each client uses two keys:

- An idle key gets 3 requests before and 4 afterwards, under a limit of 5. The answers must be those of Redis.
- A busy key gets up to 10 requests per second. Its remaining counts show acknowledged requests that were *lost*,
  and *extra* charges whose reply never arrived. A kill may cause one extra charge or, with early replies, a loss.

A transfer may cause neither, except that Redisson closes its own busy connections when it discovers a new master.
Its extra charge must then coincide with a resend in Redisson's log or, without retries, with a response timeout.

Every client must recover. With early replies, discovery must lead to the new leader. No node may warn of a command.
$ONLY picks the clients whose names have this text. With $VERBOSE, the libraries' logs are shown after each failover.

These callers extend the protocol of limiters.py. Given a port as an argument, a caller serves each connection to
that port concurrently. In place of the server's port, a line may have {"mode": …, "ports": […]}.
"""
import json
import os
import re
import socket
import sys
import threading
import time
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import pairwise, product
from multiprocessing.pool import ThreadPool

from compiled import compiled_callers
from servers import (
    TEMP,
    Redis,
    Tollkeeper,
    cluster,
    free_port,
    is_listening,
    spawn,
    until,
)

# Nothing refills during a failover, and the busy key's limit is never reached.
WINDOW_SECONDS, BUSY_LIMIT = 1_000_000, 2000
# Lettuce waits 60 s for a command that it has queued for a dead node.
RECOVERY_SECONDS_MAX = 90
FOLLOW_SECONDS_MAX = 15
# A former leader starts to send its clients away after about a second, and Jedis queries its Sentinels every 5 s.
LOAD_SECONDS_MIN = 6
# A client has recovered after this many consecutive decisions.
DECISIONS_MIN = 10
COMMANDS = list(compiled_callers())
CALLER_LOG = TEMP / "callers.log"
# Captures the key of a resent tryAcquire, whose last arguments are the cost, the time and a random ID.
RESEND = re.compile(r"response timeout\. new attempt .*?, 5, (.+?), \{.*, 1, \d+, \[")
NO_RETRIES = "Redisson, no retries"
Answer = bool | int | str
faults: list[str] = []


class Connection:
    def __init__(self, port: int) -> None:
        self.file = socket.create_connection(("127.0.0.1", port), RECOVERY_SECONDS_MAX).makefile("rw")
        self.setups: list[str] = json.loads(self.file.readline())


class Client:
    """One limiter in one discovery mode."""

    def __init__(self, caller_port: int, setup: str, mode: str, ports: list[int]) -> None:
        self.file, self.setup, self.name = Connection(caller_port).file, setup, f"{setup}, {mode}"
        self.mode, self.target = mode, {"mode": mode, "ports": ports}

    def call(self, key: str, limit: int, requests: int = 1) -> list[Answer]:
        line = [self.setup, self.target, f"{self.name}, {key}", limit, WINDOW_SECONDS, requests]
        print(json.dumps(line), file=self.file, flush=True)
        return json.loads(self.file.readline())


class Trial:
    """One client's requests around one failover."""

    def __init__(self, client: Client, event: str) -> None:
        self.client, self.event = client, event
        self.idle_answers = client.call(f"{event}, idle", 5, 3)
        self.counts: list[int] = []
        self.times: list[float] = []
        self.errors: list[str] = []
        # The size of the log and the number of errors at each decision.
        self.log_offsets: list[int] = []
        self.error_counts: list[int] = []
        assert self.call_busy_key(), (client.name, self.errors)

    def call_busy_key(self) -> bool:
        [answer] = self.client.call(f"{self.event}, busy", BUSY_LIMIT)
        if isinstance(answer, str):
            self.errors.append(answer)
            return False
        self.counts.append(answer)
        self.log_offsets.append(CALLER_LOG.stat().st_size)
        self.error_counts.append(len(self.errors))
        self.times.append(time.monotonic())
        return True

    def run(self, done: threading.Event) -> None:
        self.times = [time.monotonic()]
        decisions = 0
        while decisions < DECISIONS_MIN:
            assert time.monotonic() < self.times[0] + RECOVERY_SECONDS_MAX, (self.client.name, self.errors[-1:])
            decisions = decisions + 1 if self.call_busy_key() and done.is_set() else 0
            time.sleep(0.1)
        self.idle_answers += self.client.call(f"{self.event}, idle", 5, 4)

    @property
    def lost(self) -> int:
        return sum(max(after - before + 1, 0) for before, after in pairwise(self.counts))

    @property
    def extra(self) -> int:
        return sum(max(before - after - 1, 0) for before, after in pairwise(self.counts))

    @property
    def unexplained(self) -> int:
        """Counts the extra charges for which Redisson reported no resend or timeout between the same two decisions."""
        log, key, total = CALLER_LOG.read_bytes(), f"{self.client.name}, {self.event}, busy", 0
        for (before, after), offsets, errors in zip(*map(pairwise, (self.counts, self.log_offsets, self.error_counts)), strict=True):
            resends = RESEND.findall(log[slice(*offsets)].decode(errors="replace")).count(key)
            timeouts = sum("RedisResponseTimeoutException" in error for error in self.errors[slice(*errors)])
            total += max(before - after - 1 - resends - timeouts, 0)
        return total

    def __str__(self) -> str:
        gap = max(after - before for before, after in pairwise(self.times))
        return f"  {self.client.name:31} no decision for {gap:4.1f} s, {len(self.errors):3} failed, {self.lost} lost, {self.extra} extra"


@contextmanager
def connect(modes: dict[str, list[int]]) -> Iterator[list[Client]]:
    processes, clients = [], []
    for command in COMMANDS:
        port = free_port()
        with CALLER_LOG.open("ab") as log:
            processes.append(spawn(*command, port, stderr=log, env=os.environ | {"REDISSON_LOG_LEVEL": "DEBUG"}))
        setups = until("a caller", lambda port=port: Connection(port)).setups
        clients += [Client(port, setup, mode, ports) for setup in setups for mode, ports in modes.items()]
    try:
        yield [client for client in clients if os.environ.get("ONLY", "") in client.name]
    finally:
        for process in processes:
            process.kill()
        if "VERBOSE" in os.environ:
            sys.stderr.write(CALLER_LOG.read_text(errors="replace"))
        CALLER_LOG.unlink()


def fail_over(event: str, clients: list[Client], change: Callable[[], object]) -> list[Trial]:
    trials, done = [Trial(client, event) for client in clients], threading.Event()
    with ThreadPool(len(trials)) as pool:
        load = pool.map_async(lambda trial: trial.run(done), trials, 1)
        time.sleep(1)
        change()
        time.sleep(LOAD_SECONDS_MIN)
        done.set()
        load.get()
    print(event)
    return trials


def redis_with_sentinels() -> list[Redis]:
    """Returns the master, its replica and three Sentinels."""
    master = Redis("--repl-diskless-sync-delay", 0)
    replica = Redis("--replicaof", "127.0.0.1", master.port)
    until("the replica", lambda: "state=online" in master("INFO"))
    sentinels = [Redis("--sentinel") for _ in range(3)]
    for sentinel in sentinels:
        sentinel("SENTINEL", "MONITOR", "mymaster", "127.0.0.1", master.port, 2)
        sentinel("SENTINEL", "SET", "mymaster", "down-after-milliseconds", 1000, "failover-timeout", 3000)
    until("Sentinels", lambda: all("slaves=1,sentinels=3" in sentinel("INFO") for sentinel in sentinels))
    return [master, replica, *sentinels]


def redis_cluster() -> list[Redis]:
    """Returns the master of almost all slots, its replica, and two masters that provide the quorum."""
    bus_ports = [free_port() for _ in range(4)]
    options = ["--cluster-enabled", "yes", "--cluster-node-timeout", 1000, "--repl-diskless-sync-delay", 0]
    master, replica, *voters = nodes = [Redis(*options, "--cluster-port", port) for port in bus_ports]
    master("CLUSTER", "ADDSLOTSRANGE", len(voters), 16383)
    for slot, voter in enumerate(voters):
        voter("CLUSTER", "ADDSLOTS", slot)
    for node in nodes[1:]:
        node("CLUSTER", "MEET", "127.0.0.1", master.port, bus_ports[0])
    until("the replica", lambda: replica("CLUSTER", "REPLICATE", master("CLUSTER", "MYID")[1:]) == "+OK")
    until("replication", lambda: "state=online" in master("INFO"))
    until("Redis Cluster", lambda: all("state:ok" in node("CLUSTER", "INFO") and "slave" in node("CLUSTER", "NODES") for node in nodes))
    return nodes


def run_on_redis() -> dict[str, str]:
    """Returns each setup's answers for the idle key, as JSON, in which a denial differs from 0."""
    monitored, sharded = redis_with_sentinels(), redis_cluster()
    expected: dict[str, str] = {}
    with connect({"sentinel": [node.port for node in monitored[2:]], "cluster": [node.port for node in sharded]}) as clients:
        for trial in fail_over("Redis, SIGKILL", clients, lambda: (monitored[0].stop(), sharded[0].stop())):
            print(trial)
            answers = expected[trial.client.setup] = json.dumps(trial.idle_answers)
            assert answers.endswith("0, false, false]"), (trial.client.name, answers)
    for server in monitored + sharded:
        server.stop()
    return expected


def metric(node: Tollkeeper, text: str) -> float:
    """Sums the samples whose name or labels have this text."""
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"http://{node.admin}/metrics", timeout=10) as page:
        return sum(float(line.split()[-1]) for line in page.read().decode().splitlines() if text in line and line[0] != "#")


def running(nodes: list[Tollkeeper]) -> list[Tollkeeper]:
    return [node for node in nodes if is_listening(node.port)]


def leader_of(nodes: list[Tollkeeper]) -> Tollkeeper:
    def leads(node: Tollkeeper) -> bool:
        # The node may have closed the previous connection.
        node.file = None
        return node("SENTINEL", "GET-MASTER-ADDR-BY-NAME", "mymaster")[1] == f"${node.port}"

    return until("a leader", lambda: next(filter(leads, running(nodes)), None))


def gets_early_replies(client: Client, leader: Tollkeeper) -> bool:
    """Retries, because even the leader waits for the commit while the machine is busy."""
    before, deadline = metric(leader, "early_replies_total"), time.monotonic() + FOLLOW_SECONDS_MAX
    while time.monotonic() < deadline:
        client.call("early", BUSY_LIMIT, 5)
        if metric(leader, "early_replies_total") > before:
            return True
        time.sleep(0.1)
    return False


def check(trial: Trial, reply: str, kind: str, expected: str) -> Iterator[str]:
    """Yields what went wrong."""
    is_kill = kind == "SIGKILL"
    if json.dumps(trial.idle_answers) != expected:
        yield f"got {trial.idle_answers}, not {expected}"
    if trial.lost and not (is_kill and reply == "early"):
        yield "has lost charges"
    closes_busy_connections = trial.client.setup.startswith("Redisson") and trial.client.mode != "fixed"
    if trial.extra > (1 if is_kill or closes_busy_connections else 0):
        yield "was charged twice"
    elif not is_kill and trial.unexplained:
        yield "was charged twice without a resend or a timeout"
    if trial.client.setup == NO_RETRIES and trial.extra > len(trial.errors):
        yield "has more charges than calls"
    # Outside cluster mode, Jedis does not retry a command on a connection that the former leader has closed.
    may_fail_once = reply == "early" and "Jedis" in trial.client.setup and trial.client.mode != "cluster"
    may_fail_once |= trial.client.setup == NO_RETRIES and (closes_busy_connections or reply == "early")
    if not is_kill and len(trial.errors) > (1 if may_fail_once else 0):
        yield f"has failed: {trial.errors}"


def run_on_tollkeeper(reply: str, kind: str, expected: dict[str, str]) -> None:
    # Cluster mode gets its own nodes, which would send MOVED to every client with the same host and library.
    plain, sharded = (cluster("--redis-reply", reply, "--election-timeout", "400ms") for _ in range(2))
    fixed = next(node for node in plain if (node is leader_of(plain)) == (kind == "transfer"))
    modes = {"fixed": [fixed.port], "sentinel": [node.port for node in plain], "cluster": [node.port for node in sharded]}
    event = f"Tollkeeper, {reply} replies, {kind}"

    def change_leaders() -> None:
        for leader in map(leader_of, (plain, sharded)):
            if kind == "transfer":
                leader.ask("cluster", "transfer")
            else:
                leader.stop()

    with connect(modes) as clients:
        for trial in fail_over(event, clients, change_leaders):
            client = trial.client
            print(trial, *[error[:100] for error in trial.errors[:1]], sep=": ")
            faults.extend(f"{event}: {client.name} {fault}" for fault in check(trial, reply, kind, expected[client.setup]))
            leader = leader_of(sharded if client.mode == "cluster" else plain)
            # Jedis' Sentinel pool can keep a busy connection to a former leader that still runs.
            may_stay = client.mode == "fixed" or (client.name, kind) == ("Bucket4j, Jedis, sentinel", "transfer")
            if reply == "early" and not may_stay and not gets_early_replies(client, leader):
                faults.append(f"{event}: {client.name} is not at the leader")
    for node in running(plain + sharded):
        if metric(node, "unknown_command") or metric(node, "failed_command"):
            faults.append(f"{event}: a node has warned of a command")
        node.stop()


if COMMANDS:
    reference = run_on_redis()
    for scenario in product(["committed", "early"], ["transfer", "SIGKILL"]):
        run_on_tollkeeper(*scenario, reference)
sys.exit("\n".join(faults) or None)
