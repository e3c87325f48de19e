"""The server's CPU time for one call of a script, kernel included.

First come scripts that Tollkeeper does not know, beside valkey-server, or beside Redis if that is not on the
PATH. The servers take turns for five rounds, and the figures are medians. Then come the known scripts in their
newest form, beside Redis.

Each server has one thread for requests and saves nothing. It runs on one core, and the load on another. 50
connections call 10,000 random keys, with 1 and with 16 calls in flight. $CALLS is the number of calls for each
measurement.
"""
import time
from statistics import median

from calls import call
from servers import *

CALLS = int(os.environ.get("CALLS", 24_000))
CORES = sorted(os.sched_getaffinity(0))


def micros(server, words, depth):
    threads = Path(f"/proc/{server.process.pid}/task")
    nanos = lambda: sum(int(of.read_text().split()[0]) for of in threads.glob("*/schedstat"))
    assert not str(reply := server(*words)).startswith("-"), (words, reply)
    before = nanos()
    load = spawn("redis-benchmark", "-p", server.port, "-n", CALLS, "-P", depth, "-r", 10_000, *words, stderr=subprocess.DEVNULL)
    assert load.wait() == 0, words
    return (nanos() - before) / CALLS / 1000


def unknown(name, *servers):
    print(f"| µs a call | in flight | {name} | Tollkeeper | ratio |\n" + "| --- " * 5 + "|")
    bucket, log = ((HERE / file).read_text() for file in ("bucket.lua", "log.lua"))
    sha = {text: server("SCRIPT", "LOAD", text)[1:] for text in (bucket, log) for server in servers}
    for title, words in {
        "token bucket on a hash": ["EVALSHA", sha[bucket], 1, "bucket:__rand_int__", 100, 1.5, 1],
        # PHP's clients send the text with each call. redis-benchmark would take its first comment for an option.
        "the same with EVAL": ["EVAL", "\n" + bucket, 1, "bucket:__rand_int__", 100, 1.5, 1],
        "sliding log on a sorted set": ["EVALSHA", sha[log], 1, "log:__rand_int__", 20, 600_000, "__rand_int__"],
    }.items():
        for depth in 1, 16:
            rounds = [[micros(server, words, depth) for server in servers] for _ in range(5)]
            theirs, ours = map(median, zip(*rounds))
            print(f"| {title} | {depth} | {theirs:.1f} | {ours:.1f} | {median(b / a for a, b in rounds):.2f} |")


def known(*servers):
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


os.sched_setaffinity(0, CORES[:1])
redis, ours = Redis(), Tollkeeper()
peer = ("Valkey", Redis(program="valkey-server")) if shutil.which("valkey-server") else ("Redis", redis)
os.sched_setaffinity(0, CORES[-1:])
unknown(*peer, ours)
print()
known(redis, ours)
