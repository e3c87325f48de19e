"""Sends generated INCREX commands to Redis 8.8 and to Tollkeeper, and compares replies, values and expiry times.

The commands are valid or not, and meet keys in all states. They come alone, in transactions, in scripts and while
another client watches their key, in RESP2 and RESP3. $REDIS8 is the path of that redis-server. $INCREX_CALLS is the
number of commands on one node, $INCREX_CLUSTER_CALLS that on three, and $SEED chooses others.
"""
import os
import random
import sys
from collections import Counter
from collections.abc import Sequence
from typing import Any

from servers import Server, Tollkeeper, cluster, early_cluster
from twins import Connection, clock, compare, finish, reference

Words = list[object]

CALLS = int(os.environ.get("INCREX_CALLS", "10000"))
CLUSTER_CALLS = int(os.environ.get("INCREX_CLUSTER_CALLS", "2000"))
dice = random.Random(int(os.environ.get("SEED", "1")))

LARGE_INTEGERS = [2**63 - 1, 2**63 - 2, -(2**63), 1 - 2**63, 2**62, -(2**62), 2**53 + 1, 10**17, 5 * 10**18]
RARE_FLOATS = ["inf", "-inf", "+Infinity", "1e4932", "-1e4932", "0xf.fffffffffffffffp16380", "1e400", "1e30", "-1e-20",
               "5e-18", "-0", "0x1.8p1", ".5", "5.", "1e-4940", "0x1p-16445", "0x1.4p-16445", "0x1p-16446", 2**64 + 1]
ODD = ["", " 1", "1 ", "+1", "01", "-0", "1.0", "x", "nan", "1e4933", "1e-5000", "0x10", b"1\0", b"\xff\r\n", 2**63,
       "NX", "KEEPTTL", "STRICT", "ENX", "PERSIST", "SATURATE", "BYINT", "BYFLOAT", "LBOUND", "UBOUND", "EX"]
SCRIPTS = [
    "return redis.call('INCREX', KEYS[1], unpack(ARGV))",
    "return redis.pcall('increx', KEYS[1], unpack(ARGV))",
    """redis.setresp(3)
    local reply = redis.call('INCREX', KEYS[1], unpack(ARGV))
    for at, part in ipairs(reply) do
        if type(part) == 'table' then reply[at] = string.format('%.17g', part.double) end
    end
    return reply""",
    # Redis does not always find the shortest digits of a long fraction, so those stay texts.
    """for at, word in ipairs(ARGV) do
        if #word < 9 or word:find('^%-?%d+$') then ARGV[at] = tonumber(word) or word end
    end
    return redis.pcall('INCREX', KEYS[1], unpack(ARGV))""",
]
FIXED = """INCREX; COMMAND INFO increx INCRBY nothing; COMMAND GETKEYS INCREX k BYINT 1; COMMAND GETKEYS INCREX;
    COMMAND GETKEYSANDFLAGS increx k; COMMAND GETKEYS; COMMAND GETKEYS nothing k; COMMAND GETKEYS PING a;
    COMMAND GETKEYS MSET a 1 b 2; COMMAND GETKEYS EVAL text 1 a b; COMMAND GETKEYS EVAL text 3 a;
    COMMAND GETKEYS ZUNIONSTORE a 2 b c; COMMAND GETKEYS ZUNIONSTORE a 3 b c; MULTI; INCREX k; INCREX; EXEC; GET k;
    EVAL_RO return(redis.pcall('INCREX','k')) 0"""


def pick(*choices: Any) -> Any:
    return dice.choice(choices)


def integer() -> object:
    return pick(0, 1, dice.randrange(-9, 30), dice.randrange(-9, 30), dice.randrange(10**12), pick(*LARGE_INTEGERS))


def fraction() -> object:
    usual = round(dice.uniform(-9, 30), dice.randrange(5))
    return pick(integer(), 0.1, usual, usual, dice.random() * 10 ** dice.randrange(-20, 25), pick(*RARE_FLOATS))


def expiry() -> Words:
    return pick(
        ["EX", pick(1, 2, 60)],
        ["PX", pick(1, 250, 1500, 10**6)],
        ["EXAT", clock[0] // 10**6 + pick(-1, 0, 1, 100)],
        ["PXAT", clock[0] // 1000 + pick(-1, 0, 1, 250, 10**6)],
        pick(["PERSIST"], [pick("EX", "PX", "EXAT", "PXAT"), pick(0, -1, 1, 2**63 - 1, 2**63 // 1000, 2**62)]),
    )


def options() -> Words:
    name, number = pick(("BYINT", integer), ("BYFLOAT", fraction))
    has_expiry = dice.random() < 0.6
    chances = [
        (0.9, [name, number()]),
        (0.3, ["LBOUND", pick(0, -5, number())]),
        (0.5, ["UBOUND", pick(20, number())]),
        (0.4, ["SATURATE"]),
        (has_expiry, expiry()),
        (0.4 if has_expiry else 0.03, ["ENX"]),
    ]
    chosen = [option for chance, option in chances if dice.random() < chance]
    if dice.random() < 0.05:
        chosen.append(pick(expiry(), ["BYINT", 1], *chosen))
    dice.shuffle(chosen)

    words = [word for first, *rest in chosen for word in [pick(first, first.lower(), first.title()), *rest]]
    # Several faults in one command show the order of errors.
    for _ in range(pick(1, 2, 3) if dice.random() < 0.12 else 0):
        at = dice.randrange(len(words) + 1)
        words[at : at + pick(0, 1, 1)] = pick([], [pick(*ODD)], [pick(*ODD)])
    return words


def new_state(key: str) -> list[Words]:
    number = ["SET", key, pick(integer, integer, fraction)()]
    other = pick(["SET", key, pick(*ODD)], pick(["LPUSH", key, 1], ["SADD", key, 1], ["HSET", key, 1, 1], ["ZADD", key, 1, 1]))
    made = other if dice.random() < 0.15 else number
    return [["DEL", key], *pick([], [made], [made, ["PEXPIRE", key, pick(1, 250, 60_000)]])]


class Client:
    """One connection to each of the two servers. Call it to compare the replies to a pipeline."""

    def __init__(self, ours: Server, version: int) -> None:
        self.both = [Connection(redis, version), Connection(ours, version)]

    def __call__(self, *commands: Sequence[object]) -> list[Any]:
        for connection in self.both:
            connection.send(*commands)
        expected, found = ([connection.read() for _ in commands] for connection in self.both)
        compare(commands, expected, found)
        return expected


def compare_one(client: Client, watcher: Client, way: str) -> Any:
    """Compares one command and what it leaves behind, and returns its reply."""
    key = f"k{dice.randrange(3)}"
    command = ["INCREX", key, *options()]
    before = new_state(key) if dice.random() < 0.5 else []
    after = [["GET", key], ["PTTL", key], ["PEXPIRETIME", key]]
    if way == "in MULTI":
        return client(["MULTI"], *before, command, *after, ["EXEC"])[-1][1 + len(before)]
    if way == "watched":
        watcher(*before, ["WATCH", key])
        reply = client(command)[0]
        watcher(["MULTI"], ["PING"], ["EXEC"], *after)
        return reply
    if way == "in scripts":
        command = ["EVAL", pick(*SCRIPTS), 1, *command[1:]]
    return client(*before, command, *after)[len(before)]


def run(nodes: Sequence[Server], calls: int) -> None:
    clients = [Client(node, version) for node in nodes for version in (2, 3)]
    for client in clients:
        client(["FLUSHALL"], *(line.split() for line in FIXED.split(";")))

    ways: Counter[str] = Counter()
    outcomes: Counter[str] = Counter()
    for _ in range(calls):
        # The jumps of the test's clock would make a cluster slew its wall time.
        if len(nodes) == 1:
            clock[0] += pick(0, 0, 1000, 250_000 - clock[0] % 250_000, dice.randrange(10_000))
        way = pick("alone", "alone", "alone", "in MULTI", "in MULTI", "in scripts", "in scripts", "watched")
        reply = compare_one(*dice.sample(clients, 2), way)
        ways[way] += 1
        outcomes["failed" if isinstance(reply, bytes) else "added 0" if reply[2][1:] == b"0" else "added"] += 1
    finish()
    assert all(outcomes[name] > calls / 10 for name in ("failed", "added 0", "added")), outcomes
    print(f"{calls} equal INCREX commands on {len(nodes)} of our nodes: {dict(ways)}, {dict(outcomes)}")


if not os.environ.get("REDIS8"):
    print("SKIPPED: INCREX needs the path of redis-server 8.8 in $REDIS8")
    sys.exit()
redis = reference(os.environ["REDIS8"])
run([Tollkeeper()], CALLS)
# A cluster rounds the offset of its own time down to milliseconds, so it must not start at the edge of one.
clock[0] += -clock[0] % 1000 + 500
run(cluster(), CLUSTER_CALLS)
clock[0] += -clock[0] % 1000 + 500
run(early_cluster(), CLUSTER_CALLS)
