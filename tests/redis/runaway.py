"""Scripts that would never end: each must get an error and change nothing, on one node and on three.

Then it measures the 99th percentile of policy checks, on the binary port and with TOLL.CHECK. Rounds without
other load take turns with rounds in which two clients send these scripts without a pause. Checks are due 1,000
times a second, a late one counts from when it was due, and the figures are medians of $ROUNDS rounds. In the
cluster, all go to the leader. With ROUNDS=0 nothing is timed.
"""
import itertools
import json
import multiprocessing
import os
import sys
import time
from collections.abc import Callable
from statistics import median

from servers import Tollkeeper, cluster, tollkeeper

ROUNDS, SECONDS, RATE = int(os.environ.get("ROUNDS", "5")), 2, 1000
# The budget is 0.3 s. The rest is for the first try, the log and a busy machine.
SECONDS_MAX = 2
WRITES = "redis.call('SET', 'new', 1) redis.call('INCR', 'old') redis.call('DEL', 'kept') "
SLOW = "string.rep('a', 200), string.rep('.-', 12) .. 'b'"
SCRIPTS = {
    "loop": "while true do end",
    "loop of commands": "while true do redis.call('INCR', 'old') end",
    "loop of new keys": "for i = 1, 1e15 do redis.call('SET', 'new' .. i, i) end",
    "tail calls": "local function f() return f() end f()",
    "growing table": "local t = {} for i = 1, 1e15 do t[i] = {i} end",
    "doubling string": "local s = 'x' while true do s = s .. s end",
    "copying strings": "local s = string.rep('x', 1e6) while true do local t = s:upper() end",
    "one huge string": "return #string.rep('x', 4e8)",
    "loop in pcall": "while true do pcall(function() while true do end end) end",
    "return after pcall": "pcall(function() while true do end end) return 1",
    "memory in pcall": "pcall(function() local s = 'x' while true do s = s .. s end end) return 1",
    "loop in a handler": "xpcall(error, function() while true do end end) return 1",
    "loop in a sort": "table.sort({3, 2, 1}, function() while true do end end)",
    "slow find": f"return string.find({SLOW})",
    "slow gsub in pcall": f"pcall(string.gsub, {SLOW}, '') return 1",
    "recursion in pcall": "local function f() while true do pcall(f) end end f()",
    "recursion": "local function f() return 1 + f() end f()",
    "recursion through gsub": "local function f() string.gsub('a', 'a', f) end f()",
}
# An overflow of the stack may be an ordinary error, as in Redis. Writes before such an error stay.
MAY_OVERFLOW = "recursion", "recursion through gsub"


def check_ends(title: str, node: Tollkeeper, reader: Tollkeeper) -> None:
    took: dict[str, float] = {}
    for name, script in SCRIPTS.items():
        assert node("MSET", "old", 7, "kept", "yes") == "+OK" and node("DEL", "new")
        began = time.monotonic()
        reply = node("EVAL", WRITES + script, 0)
        took[name] = time.monotonic() - began
        assert str(reply).startswith("-ERR"), (name, reply)
        found = reader("MGET", "old", "kept", "new", "new1")
        overflowed = name in MAY_OVERFLOW and "overflow" in reply and found == ["$8", None, "$1", None]
        assert overflowed or found == ["$7", "$yes", None, None], (name, reply, found)
        # So the error was no refusal of all scripts.
        assert node("EVAL", WRITES + "return 1", 0) == ":1", name
    slowest = max(took, key=took.__getitem__)
    print(f"{title}: {len(SCRIPTS)} scripts got an error" + f", the slowest after {took[slowest]:.2f} s ({slowest})" * bool(ROUNDS))
    if ROUNDS and took[slowest] > SECONDS_MAX:
        failures.append(f"{title}: a script took more than {SECONDS_MAX} s")


def binary(node: Tollkeeper) -> float:
    report = tollkeeper("bench", "--server", node.binary, "--rate", RATE, "--seconds", SECONDS, "--connections", 4, "--json")
    return int(json.loads(report)["latency_ns"]["p99"]) / 1000


def toll_check(node: Tollkeeper) -> float:
    micros, began = [], time.perf_counter()
    for number in range(RATE * SECONDS):
        due = began + number / RATE
        if (early := due - time.perf_counter()) > 0:
            time.sleep(early)
            due = time.perf_counter()
        reply = node("TOLL.CHECK", "media", "POST", "/v1/images", "team", next(TEAMS))
        micros.append((time.perf_counter() - due) * 1e6)
        assert reply[:2] == ["$decision", "$allow"], reply
    return sorted(micros)[len(micros) * 99 // 100]


def run_away(node: Tollkeeper, first: int) -> None:
    node.file = None
    for script in itertools.islice(itertools.cycle(SCRIPTS.values()), first, None):
        node("EVAL", script, 0)


def beside_scripts(measure: Callable[[Tollkeeper], float], node: Tollkeeper, turn: int) -> float:
    """Each round begins with other scripts, since one has no time for all."""
    firsts = (turn * 4, turn * 4 + 2)
    clients = [multiprocessing.get_context("fork").Process(target=run_away, args=(node, first), daemon=True) for first in firsts]
    for client in clients:
        client.start()
    micros = measure(node)
    for client in clients:
        assert client.is_alive()
        client.kill()
    # This waits behind the scripts that still run.
    node("EVAL", "for i = 1, 1e5 do end", 0)
    return micros


TEAMS = itertools.count()
failures: list[str] = []
rows = []
for title in "one node", "three nodes":
    # A busy machine must not start an election where only the errors count.
    nodes = [Tollkeeper()] if title == "one node" else cluster(*["--election-timeout", "2s"] * (not ROUNDS))
    port = nodes[0]("SENTINEL", "get-master-addr-by-name", "mymaster")[1]
    nodes.sort(key=lambda node: f"${node.port}" != port)
    check_ends(title, nodes[-1], nodes[0])
    for name, measure in {"binary port": binary, "TOLL.CHECK": toll_check}.items() if ROUNDS else ():
        rounds = [(measure(nodes[0]), beside_scripts(measure, nodes[0], turn)) for turn in range(ROUNDS)]
        usual, beside = map(median, zip(*rounds, strict=True))
        rows.append(f"| {title}, {name} | {usual:.0f} | {beside:.0f} | {beside / usual:.2f} |")
    for node in nodes:
        node.stop()
if rows:
    print("| 99th percentile, µs | alone | beside scripts | ratio |", "| --- " * 4 + "|", *rows, sep="\n")
sys.exit("\n".join(failures) or None)
