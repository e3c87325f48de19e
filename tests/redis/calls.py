"""Random calls of each program in scripts.txt, as its clients make them."""
import random


def call(program, seed, key, micros):
    """The number of keys, the keys and the arguments. `micros` is the client's clock."""
    pick = random.Random(seed).choice
    # A key keeps its window and its quota, because Python's limits has them in the key's name.
    seconds, quota = (random.Random(key).choice(of) for of in ([1, 2, 5], [3, 5, 8, 20]))
    window, cost, now = seconds * 1000, pick([1, 1, 1, 2, 3]), micros / 1e6
    flag = lambda: pick(["true", "false", "false", "false"])
    rate = pick([quota / seconds, quota / 60, 0.7])
    arguments = {
        "express": [window], "express-read": [], "throttler-0.3": [window],
        **dict.fromkeys(["express-3", "express-4.2.1", "express-4.2.3"], [pick([0, 0, 0, 1]), window]),
        "flexible": [pick([cost, cost, -1]), seconds, quota, seconds],
        **dict.fromkeys(["fastify", "fastify-10", "fastify-10.2"], [window, quota, flag(), flag()]),
        "fastify-8": [window, quota, pick([-1, 2]), flag()], "fastify-read": [], "fastify-refund": [window],
        "throttler": ["default", window, quota, pick([window, 500])],
        "fixed": [seconds, cost], "fixed-2.1": [seconds], "clear": [],
        "moving": [now, quota, seconds, cost], "moving-2.1": [now, quota, seconds],
        **dict.fromkeys(["moving-read", "moving-read-2.1", "moving-read-3.10"], [now - seconds, quota]),
        "sliding": [quota, seconds, pick([cost, cost, 4])], "sliding-read": [seconds],
        "traefik": [rate / 1e6, quota, 2 + int(1 / rate), micros, int(500_000 / max(rate, 1))],
        "spring": [pick([1, 1, 2, 5]), quota, micros // 10**6, cost],
    }[program]
    keys = [key + "/other", key] if program in ("throttler", "sliding", "sliding-read", "spring") else [key]
    return [1, key + "*"] if program == "clear" else [len(keys), *keys, *arguments]
