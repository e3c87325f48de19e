"""Checks that real clients follow the leader of a cluster with early replies.

Each library counts on several keys with its default settings. After a transfer, SIGTERM, SIGKILL and a
quick restart, every client must send its commands to the leader, and get early replies. A transfer must
fail no call and count nothing twice. A client with a fixed address may be disconnected once.
"""

import signal
import subprocess
import sys
import threading
import time
import urllib.request

import redis
from servers import HERE, early_cluster, spawn, until

LIBRARIES = ["redis-py", "ioredis", "node-redis"]
# The keys are in different hash slots.
KEYS = 3
SECONDS_MAX = 15
# This many consecutive calls must arrive at the leader.
CALLS = 4 * KEYS


class Client:
    """Counts only when it is called, so that the leader's statistics show whose commands it has received."""

    def __init__(self, library, mode, ports):
        self.name, self.calls, self.errors = f"{library}, {mode}", 0, []
        nodes = [("127.0.0.1", port) for port in ports]
        if library != "redis-py":
            self.process = spawn("node", HERE / "follow.cjs", library, mode, *ports, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
            self.incr = self.incr_in_node
        elif mode == "cluster":
            self.incr = redis.RedisCluster(startup_nodes=[redis.cluster.ClusterNode(*node) for node in nodes]).incr
        elif mode == "sentinel":
            self.incr = redis.Sentinel(nodes).master_for("mymaster").incr
        else:
            self.incr = redis.from_url(f"redis://127.0.0.1:{ports[0]}").incr

    def incr_in_node(self, key):
        print(key, file=self.process.stdin, flush=True)
        reply = self.process.stdout.readline().strip()
        if not reply.isdigit():
            raise redis.RedisError(reply)

    def count(self):
        try:
            self.incr(f"{self.name}, {self.calls % KEYS}")
            self.calls += 1
        except (redis.RedisError, redis.exceptions.RedisClusterException) as error:
            self.errors.append(str(error))
        time.sleep(0.02)

    def stored(self, node):
        return sum(int(node("INCRBY", f"{self.name}, {key}", 0)[1:]) for key in range(KEYS))


class PipelineClient(Client):
    """A Node.js client in cluster mode that sends several commands at once. `way` is from follow.cjs."""

    def __init__(self, library: str, way: str, keys: int, ports: list[int]) -> None:
        super().__init__(library, "cluster", ports)
        self.name, self.keys = f"{library}, {way} of {keys}", keys
        line = "\t".join([way, *(f"{self.name}, {key}" for key in range(keys))])
        self.incr = lambda _: self.incr_in_node(line)


def get(node, path):
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"http://{node.admin}{path}", timeout=10) as response:
        return response.read().decode()


def leader_of(nodes):
    def leads(node):
        try:
            return get(node, "/leaderz")
        except OSError:
            return False

    return until("a leader", lambda: next(filter(leads, nodes), None))


def early_replies(node):
    [line] = [line for line in get(node, "/metrics").splitlines() if line.startswith("tollkeeper_cluster_early_replies_total")]
    return float(line.split()[-1])


def statistic(node, name):
    """Reads a number from INFO on a new connection, because the node may have closed an earlier one."""
    node.file = None
    return int(node("INFO").split(f"{name}:")[1].split()[0])


def is_at(leader, client):
    commands, replies = statistic(leader, "total_commands_processed"), early_replies(leader)
    for _ in range(CALLS):
        client.count()
    return statistic(leader, "total_commands_processed") - commands > CALLS and early_replies(leader) > replies


def count_during(clients, work):
    """Keeps each client counting, on a thread of its own, during `work` and for at least three seconds."""
    done, began = threading.Event(), time.monotonic()

    def keep_counting(client):
        while not done.is_set() or time.monotonic() < began + 3:
            client.count()

    threads = [threading.Thread(target=keep_counting, args=[client], daemon=True) for client in clients]
    for thread in threads:
        thread.start()
    work()
    done.set()
    for thread in threads:
        thread.join()


def follow(title, nodes, clients, change):
    for client in clients:
        client.errors.clear()
    old = leader_of(nodes)
    count_during(clients, lambda: change(old))
    began, astray = time.monotonic(), clients
    while astray := [client for client in astray if not is_at(leader_of(nodes), client)]:
        if time.monotonic() > began + SECONDS_MAX:
            sys.exit(f"after {title}, not at the leader: {[(client.name, client.errors[-1:]) for client in astray]}")
    errors = ", ".join(f"{client.name} {len(client.errors)}" for client in clients)
    print(f"{title}: all clients are at the leader; failed calls: {errors}")
    if old.process.poll() is not None:
        old.start()
    until("all nodes", lambda: all(get(node, "/readyz") for node in nodes))


def transfer(leader):
    leader.ask("cluster", "transfer")


def restart(leader):
    leader.stop(signal.SIGTERM)
    leader.start()


def check(mode):
    nodes = early_cluster("--election-timeout", "400ms")
    clients = [Client(library, mode, [node.port for node in nodes]) for library in LIBRARIES]
    follow("the start", nodes, clients, lambda _: None)
    follow("a transfer", nodes, clients, transfer)
    for client in clients:
        assert not client.errors, (client.name, client.errors)
        assert client.stored(leader_of(nodes)) == client.calls, client.name
    follow("SIGTERM", nodes, clients, lambda leader: leader.stop(signal.SIGTERM))
    follow("SIGKILL", nodes, clients, lambda leader: leader.stop(signal.SIGKILL))
    follow("a quick restart", nodes, clients, restart)
    stop(nodes, clients)


def check_pipelines() -> None:
    nodes = early_cluster("--election-timeout", "400ms")
    ways = [("ioredis", "pipeline", 1), ("ioredis", "pipeline", KEYS), ("node-redis", "concurrent", KEYS), ("node-redis", "execAsPipeline", 1)]
    clients = [PipelineClient(*way, [node.port for node in nodes]) for way in ways]
    follow("the start", nodes, clients, lambda _: None)
    follow("a transfer", nodes, clients, transfer)
    for client in clients:
        # node-redis does not retry a pipeline after MOVED.
        errors_max = 1 if "execAsPipeline" in client.name else 0
        assert len(client.errors) <= errors_max, (client.name, client.errors)
        assert client.stored(leader_of(nodes)) == client.calls * client.keys, client.name
    stop(nodes, clients)


def check_fixed_address():
    nodes = early_cluster("--election-timeout", "400ms")
    old = nodes[0]
    clients = [Client(library, "fixed", [old.port]) for library in LIBRARIES]
    count_during(clients, lambda: None)
    before = statistic(old, "total_connections_received")
    count_during(clients, lambda: transfer(old))
    count_during(clients, lambda: None)
    # The last connection is that of `statistic`.
    reconnections = statistic(old, "total_connections_received") - before - 1
    assert reconnections == len(clients), reconnections
    for client in clients:
        assert not client.errors, (client.name, client.errors)
        assert client.stored(nodes[1]) == client.calls, client.name
    print("a transfer: each client with a fixed address has reconnected once, and no call has failed")
    stop(nodes, clients)


def stop(nodes, clients):
    for process in [each.process for each in nodes + clients if hasattr(each, "process")]:
        process.kill()


check("cluster")
check("sentinel")
check_pipelines()
check_fixed_address()
