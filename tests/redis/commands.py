"""Sends random commands of all types to redis-server and to Tollkeeper, and compares each reply.

Two connections share a few keys in three databases, with transactions and WATCH. It runs in RESP2 and
RESP3, with small and large values, on one node and on three. $CALLS is the number of commands of
each run on one node, and $SEED chooses others.
"""
import os
import random
from collections.abc import Callable, Sequence
from typing import Any

from servers import Server, Tollkeeper, cluster, early_cluster
from twins import Connection, clock, compare, finish, reference

CALLS = int(os.environ.get("CALLS", "10000"))
dice = random.Random(int(os.environ.get("SEED", "39")))

# A word in lower case is one of `WORDS`. Each part in brackets may be missing, and `a|b` is either.
FORMS = {
    "string": """
        GET key; MGET key any any; STRLEN key; GETRANGE|SUBSTR key rank rank; GETDEL key; GETSET|SETNX|APPEND key value;
        SET key value; SET key value [NX|XX] [GET] [EX|PX,ttl] [KEEPTTL|PERSIST|NX]; SET any value [EXAT,at] [PXAT,pat];
        GETEX key [EX|PX,ttl] [PERSIST|GET] [PXAT,pat]; SETEX|PSETEX key ttl value; MSET|MSETNX key value [any,value];
        SETRANGE key count value; INCR|DECR key; INCRBY|DECRBY key integer; INCRBYFLOAT key float; INCRBYFLOAT sum float""",
    "hash": """
        HSET|HMSET key pairs; HSET key pairs; HSETNX key member value; HGET|HEXISTS|HSTRLEN key member;
        HMGET|HDEL key member [member]; HLEN|HGETALL|HKEYS|HVALS key; HINCRBY key member integer;
        HINCRBYFLOAT key member float; HSCAN key 0 COUNT 9999 [MATCH,pattern]; HRANDFIELD key 0|9999 [WITHVALUES]""",
    "list": """
        LPUSH|RPUSH key members; LPUSH|RPUSH|LPUSHX|RPUSHX key members; LPOP|RPOP key [count]; LLEN key; LINDEX key rank;
        LRANGE|LRANGE|LTRIM key rank rank; LSET key rank member; LINSERT key BEFORE|AFTER member value; LREM key rank member;
        LPOS key member [RANK,rank] [COUNT,count] [MAXLEN,count]; RPOPLPUSH key key; LMOVE key any LEFT|RIGHT LEFT|RIGHT""",
    "set": """
        SADD key members; SADD key members; SREM|SMISMEMBER key member [member]; SISMEMBER key member; SCARD|SMEMBERS key;
        SMOVE key key member; SUNION|SINTER|SDIFF key [key] [any]; SUNIONSTORE|SINTERSTORE|SDIFFSTORE any key [key];
        SPOP|SRANDMEMBER key 0|9999; SSCAN key 0 COUNT 9999 [MATCH,pattern]""",
    "zset": """
        ZADD key scored; ZADD key [NX|XX] [GT|LT] [CH] scored; ZADD key [NX|XX] [GT|LT|XX] INCR float member;
        ZINCRBY key float member; ZREM|ZMSCORE key member [member]; ZCARD key; ZSCORE|ZRANK|ZREVRANK key member;
        ZPOPMIN|ZPOPMAX key [count]; ZCOUNT|ZCOUNT|ZREMRANGEBYSCORE key bound bound; ZREMRANGEBYRANK key rank rank;
        ZRANGE|ZREVRANGE key rank rank [REV] [WITHSCORES] [LIMIT,count,-1|1]; ZRANDMEMBER key 0|9999 [WITHSCORES];
        ZRANGE key bound bound BYSCORE [REV] [LIMIT,rank,rank] [WITHSCORES]; ZSCAN key 0 COUNT 9999 [MATCH,pattern];
        ZRANGEBYSCORE|ZREVRANGEBYSCORE key bound bound [WITHSCORES] [LIMIT,count,rank];
        ZUNIONSTORE|ZINTERSTORE key 2 key key|any [WEIGHTS,float,float] [AGGREGATE,SUM|MIN|MAX]""",
    "lex": """
        ZADD lex level; ZLEXCOUNT|ZLEXCOUNT|ZREMRANGEBYLEX lex edge edge;
        ZRANGEBYLEX|ZREVRANGEBYLEX lex edge edge [LIMIT,count,rank]; ZRANGE lex edge edge BYLEX [REV] [WITHSCORES|BYSCORE]""",
    "any": """
        DEL|UNLINK|EXISTS|TOUCH key [key]; TYPE key; RENAME|RENAMENX key key; PERSIST key; TTL|PTTL|EXPIRETIME|PEXPIRETIME key;
        TTL|PTTL key; EXPIRE|PEXPIRE key ttl [NX|XX] [GT|LT]; EXPIREAT key at [GT|LT]; PEXPIREAT key pat [NX|XX];
        KEYS pattern; SCAN 0 COUNT 9999 [MATCH,pattern] [TYPE,STRING|ZSET|HASH|LIST|OTHER]; TIME; PING [value]; ECHO value""",
    "connection": """
        MULTI; MULTI; EXEC; EXEC; EXEC; EXEC|DISCARD|UNWATCH; WATCH any [any]; WATCH any; SELECT 0|0|0|0|1|15|16|-1""",
}
ODD = ["", " 1", "1 ", "+1", "01", "-0", "1.0", "x", "nan", "inf", "1e400", "0x10", "(", "NX", b"\xff\r\n", 2**63, -(2**31) - 1]
# The jumps of the test's clock make a cluster slew its wall time, so there these are left out.
WALL_TIME = {"TIME", "EXAT", "PXAT", "EXPIREAT", "PEXPIREAT", "EXPIRETIME", "PEXPIRETIME"}
# Redis shows these in the order of a hash table. For large values, it also does so with hashes.
UNORDERED = {"KEYS", "SCAN", "SMEMBERS", "SUNION", "SINTER", "SDIFF", "SPOP", "SSCAN", "SRANDMEMBER", "HRANDFIELD", "ZRANDMEMBER"}
UNORDERED_IF_LARGE = {"HGETALL", "HKEYS", "HVALS", "HSCAN", "ZSCAN"}


def pick(*choices: Any) -> Any:
    return dice.choice(choices)


class Commands:
    """Makes commands. A key is mostly used for the type that its name says."""

    def __init__(self, is_large: bool) -> None:
        self.is_large, self.type = is_large, "any"
        self.words: dict[str, Callable[[], object]] = {
            "key": lambda: self.key(self.type if dice.random() < 0.95 else "any"),
            "any": lambda: self.key("any"),
            "sum": lambda: "sum",
            "lex": lambda: "lex",
            "value": lambda: pick(self.integer(), self.integer(), self.float(), "", "text", dice.randbytes(9), "v" * self.size(40)),
            "member": self.member,
            "members": lambda: self.some(lambda: [self.member()]),
            "pairs": lambda: self.some(lambda: [self.member(), pick(self.integer(), self.float(), b"\0")]),
            "scored": lambda: self.some(lambda: [self.float(), self.member()]),
            "level": lambda: self.some(lambda: [0, self.member()]),
            "integer": self.integer,
            "float": self.float,
            "count": lambda: pick(0, 1, 1, 2, 3, dice.randrange(self.size(9)), -1),
            "rank": lambda: pick(0, 0, 1, -1, -1, -2, dice.randrange(-self.size(9), self.size(9)), pick(2**63 - 1, -(2**62))),
            "bound": lambda: pick("-inf", "+inf", self.float(), self.float(), f"({self.float()}"),
            "edge": lambda: pick("-", "+", b"[" + self.member(), b"(" + self.member()),
            "ttl": lambda: pick(1, 2, 250, 500, 1500, 1500, 10**6, 0, -1, 2**63 - 1),
            "at": lambda: clock[0] // 10**6 + pick(-1, 0, 1, 2, 100),
            "pat": lambda: clock[0] // 1000 + pick(-1, 0, 1, 250, 1500, 10**6),
            "pattern": lambda: "".join(dice.choices([*"***??[]^-\\", *"1am", "[a-m]", "[^1]", "s", "st"], k=dice.randrange(5))),
        }

    def size(self, small: int) -> int:
        return 300 if self.is_large else small

    def key(self, of_type: str) -> str:
        return f"{of_type if of_type in list(FORMS)[:5] else pick(*list(FORMS)[:5])}{dice.randrange(2)}"

    def member(self) -> bytes:
        number = dice.randrange(self.size(4))
        return bytes(pick(b"m%d" % number, b"%d" % (number - 2), b"%d" % (number - 2), pick(b"", b"\0\xff", b"01", b"a")))

    def some(self, make: Callable[[], list[object]]) -> list[object]:
        return [word for _ in range(pick(1, 2, self.size(9) // 3)) for word in make()]

    def integer(self) -> int:
        return int(pick(0, 1, 1, 5, -3, dice.randrange(10**13), pick(7, 2**63 - 1, -(2**63))))

    def float(self) -> object:
        rare = pick("inf", "-inf", "1e17", "-2.5E-7", ".5", "5.", "0x1.8p1", 2**53 + 1, "1e22")
        usual = round(dice.uniform(-9, 99), dice.randrange(5))
        return pick(0, 1, dice.randrange(-3, 9), dice.randrange(99), 0.1, usual, usual, dice.random(), clock[0], clock[0] / 1e6, rare)

    def expand(self, part: str) -> list[object]:
        if part[0] == "[":
            return [word for of in part[1:-1].split(",") for word in self.expand(of)] if dice.random() < 0.35 else []
        word = pick(*part.split("|"))
        made = self.words[word]() if word in self.words else pick(word, word, word.lower())
        return made if isinstance(made, list) else [made]

    def __call__(self) -> list[object]:
        if dice.random() < 0.002:
            return [pick("FLUSHDB", "FLUSHALL"), *self.expand("[ASYNC|SYNC|NOW]")]
        self.type = pick(*FORMS, "zset")
        words = [word for part in pick(*FORMS[self.type].split(";")).split() for word in self.expand(part)]
        name = str(words[0]).upper()
        # Redis' reply to these depends on chance, or on scores, unless their words are as above.
        is_fixed = "SCAN" in name or "RAND" in name or name == "SPOP" or words[1:2] == ["lex"]
        if len(words) > 1 and dice.random() < 0.12 and not is_fixed:
            at = dice.randrange(1, len(words))
            words[at : at + pick(0, 1, 1, 1)] = pick([], [pick(*ODD)], [pick(*ODD)], [pick(*ODD)])
        return words


def normal(words: Sequence[object], reply: Any, is_large: bool) -> Any:
    """Sorts what has no order."""
    name = str(words[0]).upper()
    if is_large and name[0] == "Z":
        reply = without_negative_zero(reply)
    if not isinstance(reply, list) or name not in UNORDERED | (UNORDERED_IF_LARGE if is_large else set()):
        return reply
    front, (kind, *all_of) = (reply[:2], reply[2]) if "SCAN" in name else ([], reply)
    is_flat = not any(isinstance(of, list) for of in all_of)
    has_pairs = is_flat and (name in {"HGETALL", "HSCAN", "ZSCAN"} or "RAND" in name and len(words) == 4)
    if name == "ZSCAN":
        all_of[1::2] = [float(score[1:]) for score in all_of[1::2]]
    return [*front, kind, *sorted(zip(all_of[::2], all_of[1::2], strict=True) if has_pairs else all_of)]


def without_negative_zero(reply: Any) -> Any:
    """Redis keeps the score -0 only in large sets, and Tollkeeper in none."""
    if isinstance(reply, list):
        return [without_negative_zero(of) for of in reply]
    return reply[:1] + b"0" if reply[1:] == b"-0" else reply


class Client:
    """One connection to each of the two servers."""

    def __init__(self, ours: Server, version: int, is_large: bool) -> None:
        self.both, self.is_large = [Connection(redis, version), Connection(ours, version)], is_large
        self.queued: list[Sequence[object]] = []

    def __call__(self, *words: object) -> Any:
        replies, name = [send(*words) for send in self.both], str(words[0]).upper()
        first = replies[0]
        if name == "EXEC" and all(isinstance(of, list) and len(of) == len(self.queued) + 1 for of in replies):
            for sent, *pair in zip(self.queued, replies[0][1:], replies[1][1:], strict=True):
                compare(["in EXEC", *sent], *(normal(sent, of, self.is_large) for of in pair))
        else:
            compare(words, *(normal(words, of, self.is_large) for of in replies))
        if first == b"+QUEUED":
            self.queued.append(words)
        elif name == "MULTI" and first == b"+OK":
            self.queued = []
        return first


def run(nodes: Sequence[Server], calls: int) -> None:
    errors, compared, unit = 0, 0, 1 if len(nodes) == 1 else 1000
    for version, is_large in (2, False), (3, False), (2, True), (3, True):
        command, clients = Commands(is_large), [Client(of, version, is_large) for of in (nodes[0], nodes[-1])]
        clients[0]("FLUSHALL")
        for _ in range(calls):
            clock[0] += pick(0, 0, 0, 250_000 - clock[0] % 250_000, dice.randrange(10_000) // unit * unit)
            words = command()
            if len(nodes) == 1 or not WALL_TIME & {str(word).upper() for word in words}:
                errors += pick(*clients)(*words)[:1] == b"-"
                compared += 1
        last = Client(nodes[len(nodes) // 2], version, is_large)
        for database in 0, 1, 15:
            last("SELECT", database)
            names = last("KEYS", "*")[1:]
            compare(["DBSIZE"], b":%d" % len(names), last.both[1]("DBSIZE"))
    finish()
    assert errors < compared / 2, f"{errors} of the replies are errors"
    print(f"{compared} equal replies on {len(nodes)} of our nodes, {errors} of them errors")


redis = reference()
run([Tollkeeper()], CALLS)
# A cluster counts its milliseconds from its start.
clock[0] += -clock[0] % 1000
run(cluster(), CALLS // 5)
clock[0] += -clock[0] % 1000
run(early_cluster(), CALLS // 5)
