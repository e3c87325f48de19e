"""Follows keys of each kind through a cluster's log, snapshots, a backup and a restart, and into reports."""
import json

import redis

from servers import *

HASHES = {line.split()[1]: line[:40] for line in TABLE.read_text().splitlines()}


def used(node):
    report = json.loads(node.ask("usage", "redis", "--json"))
    return {of["key"]["key"]: (of["limit"], of["used"], of["of"]) for of in report["limits"]}


def decided(node, *words):
    # A starved machine may hold an election. All these calls come to the same if they are repeated.
    until(words, lambda: not str(node(*words)).startswith("-CLUSTERDOWN"))


nodes = cluster()
for node in nodes * 2:
    decided(node, "SET", "plain", 7, "EX", 3600)
    decided(node, "EVALSHA", HASHES["moving"], 1, "window", 0, 4, 3600, 1)
    decided(node, "EVALSHA", HASHES["traefik"], 1, "bucket", 1e-12, 3, 3600, 0, 0)
expected = {"plain": ("counters", 7, None), "window": ("limits", 4, 4), "bucket": ("traefik", 3, 3)}
until("all nodes to have the keys", lambda: all(used(node) == expected for node in nodes))
until("offenders", lambda: any("redis.traefik" in of and "bucket" in of for of in nodes[0].ask("top").splitlines()))
print("usage and top show the keys under their projects")

until("a backup", lambda: nodes[0].ask("backup", TEMP / "backup"))
leader = nodes[0]("SENTINEL", "get-master-addr-by-name", "any")[1]
victim, survivor, _ = sorted(nodes, key=lambda node: f"${node.port}" != leader)
victim.stop()
until("a new master", lambda: survivor("SENTINEL", "get-master-addr-by-name", "any")[1] != leader)
until("the count", lambda: survivor("GET", "plain") == "$7")
assert redis.RedisCluster("127.0.0.1", survivor.port).get("plain") == b"7"
print("the other nodes go on without the leader")

for node in nodes:
    node.stop()
report = json.loads(tollkeeper("log", "inspect", "--data", nodes[1].data, "--json"))
assert report["commands"]["redis"] > 0, report
for node in nodes:
    node.start()
until("the keys after a restart", lambda: all(used(node) == expected for node in nodes))
print("a cluster restarts with them, from a snapshot and from the log")

tollkeeper("restore", TEMP / "backup", "--data", TEMP / "alone")
alone = Tollkeeper("--data", TEMP / "alone")
assert used(alone) == expected and alone("INCR", "plain") == ":8"
alone.stop(signal.SIGTERM)
alone.start()
assert alone("GET", "plain") == "$8" and 0 < int(alone("TTL", "plain")[1:]) <= 3600
print("a single node starts from the backup, and restarts from its own snapshot")
