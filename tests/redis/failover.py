"""Kills Tollkeeper's leader while clients count. Then does the same to the master of a Redis with a
replica and three Sentinels.

Each client counts on a key of its own, with INCR or with the token bucket of bucket.lua, and with its
library's default settings. So the replies show each acknowledged count that is *lost*. A count is *extra*
if it was made, but its reply never arrived.

A second round simulates replicas that lag: the other servers are paused for the last 200 ms before the
kill, and Redis' master drops its replica's connection. Sentinel waits 1 s for a master; its default is 30 s.
"""
import threading
import time

import httpx
import redis

import traefik
from servers import *

BUCKET = (HERE / "bucket.lua").read_bytes()
# The clients that had to send the script's text again.
reloaded = set()


def take(client, key):
    """Takes a token, and returns how many were ever taken."""
    try:
        return client.evalsha(hashlib.sha1(BUCKET).hexdigest(), 1, key, 10**9, 1000, 1)[2]
    except redis.exceptions.NoScriptError:
        reloaded.add(key)
        return client.eval(BUCKET, 1, key, 10**9, 1000, 1)[2]


def clients(modes, ports, processes):
    """For each client its name, and a function that counts once."""
    nodes = [("127.0.0.1", port) for port in ports]
    for mode in modes:
        if mode == "cluster":
            client = redis.RedisCluster(startup_nodes=[redis.cluster.ClusterNode(*of) for of in nodes])
        else:
            client = redis.Sentinel(nodes).master_for("mymaster")
        yield f"redis-py, {mode}, INCR", lambda client=client, mode=mode: client.incr(mode)
        key = f"redis-py, {mode}, bucket.lua"
        yield key, lambda client=client, key=key: take(client, key)
        for name, how in [("ioredis", "INCR"), ("ioredis", "bucket.lua"), *[("node-redis", "INCR")] * (mode == "cluster")]:
            processes.append(spawn("node", HERE / "load.cjs", name, mode, how, *ports, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
            yield f"{name}, {mode}, {how}", lambda lines=processes[-1].stdout: int(lines.readline())
    if "cluster" in modes and TRAEFIK.exists():
        gateway = httpx.Client(base_url=traefik.start(ports, 1, 10**9), headers={"user": "u"}, trust_env=False)
        # It shows no counts, only whether it gets answers.
        yield "Traefik (go-redis), cluster", lambda: gateway.get("/").raise_for_status() and None


def measure(title, modes, ports, kill):
    done, seen, processes, lost_by_all = threading.Event(), {}, [], 0

    def load(count, answers):
        while not done.is_set():
            try:
                answers.append((count(), time.monotonic()))
            except Exception:
                time.sleep(0.01)

    for name, count in clients(modes, ports, processes):
        threading.Thread(target=load, args=(count, seen.setdefault(name, [])), daemon=True).start()
    until("load", lambda: all(len(answers) > 300 for answers in seen.values()))
    reloaded.clear()
    kill()
    killed = time.monotonic()
    is_back = lambda answers: answers[-200][1] > killed
    while time.monotonic() < killed + 90 and not all(map(is_back, seen.values())):
        time.sleep(0.1)
    done.set()
    for process in processes:
        process.kill()
    print(title)
    for name, answers in seen.items():
        assert is_back(answers), f"{name} has not failed over"
        pairs = list(zip(answers, answers[1:]))
        gap = max(after - before for (_, before), (_, after) in pairs if after > killed)
        steps = [after - before - 1 for (before, _), (after, _) in pairs if after]
        lost, extra = -sum(min(of, 0) for of in steps), sum(max(of, 0) for of in steps)
        print(f"  {name:30} {len(answers):6} answers, none for {gap:5.2f} s" + f", {lost} lost, {extra} extra" * bool(steps)
              + ", script sent again" * (name in reloaded))
        lost_by_all += lost
    return lost_by_all


def kill(victim, others, lags):
    for other in others * lags:
        other.process.send_signal(signal.SIGSTOP)
    if lags and isinstance(victim, Redis):
        victim("CLIENT", "KILL", "TYPE", "replica")
    time.sleep(0.2 * lags)
    victim.stop()
    for other in others:
        other.process.send_signal(signal.SIGCONT)


for lags, how in (False, "kill -9"), (True, "kill -9 while the others lag"):
    nodes = cluster()

    def kill_leader():
        port = nodes[0]("SENTINEL", "get-master-addr-by-name", "any")[1]
        leader, *others = sorted(nodes, key=lambda node: f"${node.port}" != port)
        kill(leader, others, lags)

    assert measure(f"Tollkeeper, {how}", ["cluster", "sentinel"], [of.port for of in nodes], kill_leader) == 0
    for node in nodes:
        node.stop()

    master = Redis("--repl-diskless-sync-delay", 0)
    replica = Redis("--replicaof", "127.0.0.1", master.port)
    until("the replica", lambda: "state=online" in master("INFO"))
    sentinels = [Redis("--sentinel") for _ in range(3)]
    for sentinel in sentinels:
        sentinel("SENTINEL", "MONITOR", "mymaster", "127.0.0.1", master.port, 2)
        sentinel("SENTINEL", "SET", "mymaster", "down-after-milliseconds", 1000, "failover-timeout", 3000)
    until("Sentinels", lambda: all("slaves=1,sentinels=3" in of("INFO") for of in sentinels))
    measure(f"Redis, {how}", ["sentinel"], [of.port for of in sentinels], lambda: kill(master, [replica], lags))
    for server in replica, *sentinels:
        server.stop()
