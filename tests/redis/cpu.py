"""The server's CPU time for one call of each script in its newest form, kernel included.

Each server runs alone with one thread for requests, and saves nothing. 50 connections call 10,000 random
keys, with 1 and with 16 calls in flight. $CALLS is the number of calls for each figure.
"""
from calls import call
from servers import *

CALLS = int(os.environ.get("CALLS", 40_000))


def micros(server, words, depth):
    threads = Path(f"/proc/{server.process.pid}/task")
    nanos = lambda: sum(int(of.read_text().split()[0]) for of in threads.glob("*/schedstat"))
    assert not str(server(*words)).startswith("-"), words
    before = nanos()
    assert spawn("redis-benchmark", "-p", server.port, "-n", CALLS, "-P", depth, "-r", 10_000, *words).wait() == 0
    return (nanos() - before) / CALLS / 1000


servers = Redis(), Tollkeeper()
newest = {row[1]: row for row in scripts() if not row[1][-1].isdigit() and row[1] != "clear"}
print("| µs a call | Redis | Tollkeeper | Redis, 16 in flight | Tollkeeper, 16 in flight |\n" + "| --- " * 5 + "|")
# A script that reads comes after the one that writes its keys.
for program in ["INCR", *sorted(newest)]:
    key = program.split("-")[0] + ":__rand_int__"
    words = ["INCR", key]
    if program in newest:
        servers[0]("SCRIPT", "LOAD", newest[program][-1])
        words = ["EVALSHA", newest[program][0], *call(program, 1, key, time.time_ns() // 1000)]
    print(f"| {program} |", *(f"{micros(server, words, depth):.1f} |" for depth in (1, 16) for server in servers))
