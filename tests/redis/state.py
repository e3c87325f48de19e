"""Follows keys of each type, databases and a loaded script through a cluster's log, snapshots, a backup
and a restart, and the keys of known scripts into reports."""
import json

import redis

from servers import *

HASHES = {line.split()[1]: line[:40] for line in TABLE.read_text().splitlines()}
MANY = [f"{number:03}" for number in range(300)]
# For each key: the command that writes it, the one that reads it, and what that replies.
TYPES: list[tuple[list[object], list[object], object]] = [
    (["SET", "text", "\0é\r\n"], ["GET", "text"], "$\0é\r\n"),
    (["EVAL", "redis.call('del', KEYS[1]) return redis.call('rpush', KEYS[1], unpack(ARGV))", 1, "list", "a", "a", *MANY],
     ["LRANGE", "list", 0, -1], [f"${of}" for of in ["a", "a", *MANY]]),
    (["HSET", "hash", "b", 1, "a", 2], ["HGETALL", "hash"], ["$b", "$1", "$a", "$2"]),
    (["HSET", "fields", *MANY], ["HMGET", "fields", "000", "298"], ["$001", "$299"]),
    (["SADD", "set", *MANY], ["SMISMEMBER", "set", "299", "300"], [":1", ":0"]),
    (["ZADD", "zset", 2.5, "a", 1, "b"], ["ZRANGE", "zset", 0, -1, "WITHSCORES"], ["$b", "$1", "$a", "$2.5"]),
    (["ZADD", "scores", *MANY], ["ZRANGEBYSCORE", "scores", 295, "inf"], ["$297", "$299"]),
]


def used(node):
    report = json.loads(node.ask("usage", "redis", "key=limit", "--json"))
    return {of["key"]["key"]: (of["limit"], of["used"], of["of"]) for of in report["limits"]}


def decided(node, *words):
    # A starved machine may hold an election. All these calls come to the same if they are repeated.
    return until(words, lambda: not str(reply := node(*words)).startswith("-CLUSTERDOWN") and [reply])[0]


def fill(node: Tollkeeper, database: int) -> str:
    """Writes each type, and loads a script that reads the number of the database. Returns its hash."""
    node("SELECT", database)
    for words in [*(write for write, _, _ in TYPES), ["SET", "database", database, "EX", 3600]]:
        assert decided(node, *words)[0] != "-", words
    node("SELECT", 0)
    return str(decided(node, "SCRIPT", "LOAD", f"return {{{database}, redis.call('get', KEYS[1])}}")[1:])


def check(node: Tollkeeper) -> None:
    for database, sha in loaded.items():
        node("SELECT", database)
        assert [decided(node, *read) for _, read, _ in TYPES] == [reply for _, _, reply in TYPES]
        assert decided(node, "EVALSHA", sha, 1, "database") == [f":{database}", f"${database}"]
        assert 0 < int(decided(node, "TTL", "database")[1:]) <= 3600
    node("SELECT", 1)
    assert decided(node, "DBSIZE") == ":0"
    node("SELECT", 0)
    assert decided(node, "LLEN", "limit:window") == ":4000000"


nodes = cluster()
loaded = {0: fill(nodes[0], 0), 15: fill(nodes[1], 15)}
for node in nodes * 2:
    decided(node, "SET", "limit:plain", 7, "EX", 3600)
    decided(node, "EVALSHA", HASHES["moving"], 1, "limit:window", 0, 4_000_000, 3600, 1_000_000)
    decided(node, "EVALSHA", HASHES["traefik"], 1, "limit:bucket", 1e-12, 3, 3600, 0, 0)
expected = {"limit:plain": ("counters", 7, None), "limit:window": ("limits", 4_000_000, 4_000_000),
            "limit:bucket": ("traefik", 3, 3)}
until("all nodes to have the keys", lambda: all(used(node) == expected for node in nodes))
until("offenders", lambda: any("redis.traefik" in of and "bucket" in of for of in nodes[0].ask("top").splitlines()))
print("usage and top show the keys under their projects")

until("a backup", lambda: nodes[0].ask("backup", TEMP / "backup"))
in_backup = dict(loaded)
# These are only in the log.
loaded[7] = fill(nodes[2], 7)
leader = nodes[0]("SENTINEL", "get-master-addr-by-name", "any")[1]
victim, survivor, _ = sorted(nodes, key=lambda node: f"${node.port}" != leader)
victim.stop()
until("a new master", lambda: survivor("SENTINEL", "get-master-addr-by-name", "any")[1] != leader)
until("the count", lambda: survivor("GET", "limit:plain") == "$7")
assert redis.RedisCluster("127.0.0.1", survivor.port).get("limit:plain") == b"7"
check(survivor)
print("the other nodes go on without the leader")

for node in nodes:
    node.stop()
report = json.loads(tollkeeper("log", "inspect", "--data", nodes[1].data, "--json"))
assert report["commands"]["redis"] > 0, report
for node in nodes:
    node.start()
until("the keys after a restart", lambda: all(used(node) == expected for node in nodes))
for node in nodes:
    check(node)
print("a cluster restarts with them, from a snapshot and from the log")

tollkeeper("restore", TEMP / "backup", "--data", TEMP / "alone")
alone = Tollkeeper("--data", TEMP / "alone")
assert used(alone) == expected and alone("INCR", "limit:plain") == ":8"
loaded = {**in_backup, 3: fill(alone, 3)}
check(alone)
alone.stop(signal.SIGTERM)
alone.start()
check(alone)
assert alone("GET", "limit:plain") == "$8" and 0 < int(alone("TTL", "limit:plain")[1:]) <= 3600
print("a single node starts from the backup, and restarts from its own snapshot")
