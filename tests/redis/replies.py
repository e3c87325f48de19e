"""Sends random calls of each known script to redis-server and to Tollkeeper, and compares the replies
and the keys after each call.

Both read a clock that only this test moves. Tollkeeper's callers have clocks that are off by up to an
hour, which must change nothing. In turns with them comes the same script with one more byte, which
runs as Lua. $CALLS is the number of calls of each script.
"""
import random

from calls import call
from servers import *
from twins import clock, compare, finish, reference

CALLS = int(os.environ.get("CALLS", 10_000))
DUMP = """
local all, commands = {}, {string = {'get'}, hash = {'hgetall'}, list = {'lrange', 0, -1}, none = {'exists'}}
for index, key in ipairs(KEYS) do
    local command = commands[redis.call('type', key).ok]
    all[index] = {command[1], redis.call('pttl', key), redis.call(command[1], key, unpack(command, 2))}
end
return all
"""
# What other programs may leave in a key.
ODD: list[list[object]] = [
    ["SET", "2.5"], ["SET", "-3"], ["SET", "x"], ["SET", " 7"], ["RPUSH", "1"], ["HSET", "count", "1"],
    ["HSET", "tokens", "1", "last", "2"], ["HSET", "a", "x", "b", "y"], ["RPUSH", "1e11"],
]
random.seed(24)
pick = random.choice
redis, ours = reference(), Tollkeeper()


def pass_time():
    # A step to the next quarter of a second can land exactly on the end of a window.
    clock[0] += pick([0, 0, 0, 250_000 - clock[0] % 250_000, random.randrange(100_000)])
    clock[0] += 3_000_000 * (random.random() < 0.01)


def both(*words):
    expected = redis(*words)
    compare(words, expected, ours(*words))
    return expected


def run(row, key, is_odd):
    sha, program, _, first, _, text = row
    start = pick([["EVALSHA", sha], ["EVAL", text], ["EVAL", text + b" "]])
    is_trusted = "moving-read" in program or start[1] == text + b" "
    seed, wrong = random.random(), 0 if is_trusted else pick([0, 3600, -3600]) * 10**6
    calls = [call(program, seed, key, clock[0] + by) for by in (0, wrong)]
    for words in calls:
        if program == "spring" and first >= "3.0.6":
            words[-2] = ""
        if (program, first) == ("moving", "2.3.0"):
            # With higher costs this version forgets requests. Tollkeeper does not copy that bug.
            words[-1] = 1
    replies = [redis(*start, *calls[0]), ours(*start, *calls[1])]
    # Redis' errors name a line of the script, so only their first word is compared.
    expected, found = (of.split()[0] if str(of).startswith("-") and is_odd else of for of in replies)
    compare([*row[:5], start[0], *calls[1]], expected, found)
    dumps = (of("EVALSHA", dump, 2, key, key + "/other") for of in (redis, ours))
    compare(["the keys after", *row[:5], start[0], *calls[1]], *dumps)
    return str(found)


dump = both("SCRIPT", "LOAD", DUMP)[1:]
rows = scripts()
newest = {row[1]: row for row in rows}
for row in rows:
    redis("SCRIPT", "LOAD", row[-1])
for row in rows:
    both("FLUSHALL")
    _, program, project, first, last, _ = row
    writer, seen = newest[program.replace("clear", "fixed").split("-re")[0]], set()
    for index in range(CALLS):
        key = f"k{index // 100 + random.randrange(3)}"
        if writer[1] != program:
            run(writer, key, False)
        pass_time()
        seen.add(run(row, key, False))
    assert len(seen) > 1 and not any(reply.startswith("-") for reply in seen), seen
    for index, (command, *values) in enumerate(ODD * 8):
        name = pick([f"odd{index}", f"odd{index}", f"odd{index}/other"])
        both(command, name, *values)
        both(*pick([["PERSIST", name], ["PEXPIRE", name, 700], ["PEXPIRE", name, 9000]]))
        run(row, f"odd{index}", True)
    print(f"{CALLS} equal replies and keys ({len(seen)} distinct): {project} {first} to {last}, {program}")
finish()
