"""Sends random calls to redis-server and to Tollkeeper, and compares them reply by reply.

Both read a clock that only this test moves. Tollkeeper's callers have clocks that are off by up to
an hour, which must change no decision. $CALLS is the number of calls of each script.
"""
import mmap

from calls import call
from servers import *

CALLS = int(os.environ.get("CALLS", 10_000))
random.seed(24)
pick = random.choice
subprocess.run(["cc", "-shared", "-fPIC", "-o", TEMP / "clock.so", HERE / "clock.c"], check=True)
with open(TEMP / "clock", "w+b") as file:
    file.truncate(8)
    clock = memoryview(mmap.mmap(file.fileno(), 8)).cast("q")
clock[0] = 1_800_000_000 * 10**6
env = {**os.environ, "LD_PRELOAD": str(TEMP / "clock.so"), "TEST_CLOCK": str(TEMP / "clock")}
redis, ours = Redis(env=env), Tollkeeper(env=env)


def pass_time():
    # A step to the next quarter of a second can land exactly on the end of a window.
    clock[0] += pick([0, 0, 0, 250_000 - clock[0] % 250_000, random.randrange(100_000)])
    clock[0] += 3_000_000 * (random.random() < 0.01)


def both(*words):
    expected, found = redis(*words), ours(*words)
    assert expected == found, f"{words}: Redis replies {expected}, and Tollkeeper {found}"


def command():
    key = lambda: pick("abc")
    number = pick([0, 1, 1, 5, -3, 2**63 - 1, -(2**63)])
    ttl = pick([1, 1, 2, 250, 500, 1500, 0, -1, "x", "01", "+1", 2**63 - 1])
    some = lambda *options: sum(random.choices(options, k=pick([0, 1, 1, 2])), [])
    words = pick([
        [pick(["INCR", "decr", "GET", "TTL", "PTTL"]), key()], ["PTTL", key()],
        [pick(["INCRBY", "DECRBY"]), key(), pick([number, ttl])],
        [pick(["SETEX", "PSETEX"]), key(), ttl, number],
        ["SET", key(), number, *some(["NX"], ["xx"], ["KEEPTTL"], ["EX", ttl], ["PX", ttl], ["PX"])],
        [pick(["EXPIRE", "PEXPIRE"]), key(), ttl, *some(["NX"], ["XX"], ["gt"], ["LT"], ["no"])],
        [pick(["DEL", "UNLINK", "EXISTS", "MGET"]), key(), key()],
        [pick(["MULTI", "MULTI", "EXEC", "EXEC", "EXEC", "DISCARD", "TIME"])],
    ])
    return words[:-1] if len(words) > 1 and random.random() < 0.03 else words


def run(row, key):
    sha, program, project, first, _, text = row
    seed, wrong = random.random(), 0 if "moving-read" in program else pick([0, 3600, -3600]) * 10**6
    start = pick([["EVALSHA", sha], ["EVAL", text]])
    calls = [call(program, seed, key, clock[0] + by) for by in (0, wrong)]
    for words in calls:
        if program == "spring" and first >= "3.0.6":
            words[-2] = ""
        if (program, first) == ("moving", "2.3.0"):
            # With higher costs this version forgets requests. Tollkeeper does not copy that bug.
            words[-1] = 1
    expected, found = redis(*start, *calls[0]), ours(*start, *calls[1])
    assert expected == found, f"{row[:5]} {calls[0]}: Redis replies {expected}, and Tollkeeper {found}"
    return str(found)


for version in 2, 3:
    redis("HELLO", version), ours("HELLO", version)
    for _ in range(2 * CALLS):
        pass_time()
        both(*command())
    both("DISCARD")
print(f"{4 * CALLS} equal replies to plain commands and transactions, in RESP2 and RESP3")

rows = scripts()
newest = {row[1]: row for row in rows}
for row in rows:
    both("SCRIPT", "LOAD", row[-1])
for row in rows:
    both("FLUSHALL")
    _, program, project, first, last, _ = row
    writer, seen = newest[program.replace("clear", "fixed").split("-re")[0]], set()
    for index in range(CALLS):
        key = f"k{index // 100 + random.randrange(3)}"
        if writer[1] != program:
            run(writer, key)
        pass_time()
        seen.add(run(row, key))
    assert len(seen) > 1 and not any(reply.startswith("-") for reply in seen), seen
    print(f"{CALLS} equal replies ({len(seen)} distinct): {project} {first} to {last}, {program}")
