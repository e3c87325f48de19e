#!/usr/bin/env python3
"""Usage: crashes.py BINARY [SECONDS]

Kills one of three nodes every 5 s for SECONDS (600), each in turn, and then all of them ten times.
Prints the most that write-offs took from a customer of each tier who sends nothing. It exits 1 if
that exceeds the bound of docs/operating/answers-from-memory.md, or if the tier without a share has lost anything.
"""

import contextlib
import json
import sys
import time
from pathlib import Path

from servers import Node, planned, start, until

POLICY = """schema = 1
[api.shop]
answer = "memory"
tiers = ["free", "basic", "pro"]
[api.shop.limit]
month = { per = ["customer"], calendar.tier = { free = "250/month", basic = "25600/month", pro = "100000/month" } }
minute = { per = ["customer"], sliding.tier = { free = "15/min", basic = "112/min", pro = "5000/min" } }
"""
PERCENT_MAX = {"month": 2.4, "minute": 38.0}
PAUSE = 5


def crash(victims: list[Node]) -> None:
    # All die before anybody waits for one.
    for victim in victims:
        victim.process.kill()
    for victim in victims:
        victim.process.wait()
        victim.start()


def lost(nodes: list[Node], tier: str) -> dict[str, float]:
    """The largest percentage of each limit that a node shows as used."""
    body = {"api": "shop", "attributes": {"customer": "idle", "tier": tier}}
    largest: dict[str, float] = {}
    for node in nodes:
        with contextlib.suppress(OSError):
            for usage in json.loads(node.get("/v1/usage", body))["limits"]:
                name = usage["limit"].partition(".")[0]
                percent = 100 * usage["used"] / (usage["used"] + usage["remaining"])
                largest[name] = max(largest.get(name, 0), percent)
    return largest


def main(binary: str, seconds: int) -> bool:
    most = {(tier, limit): 0.0 for tier in ("free", "basic", "pro") for limit in PERCENT_MAX}
    with planned(binary, POLICY, 3) as nodes:
        for node in nodes:
            node.flags.append("--workers=1")
        start(nodes)

        nobody: list[Node] = []
        singles = [[nodes[turn % 3]] for turn in range(seconds // PAUSE)]
        for victims in [nobody, *singles, *[nodes] * 10, *[nobody] * 6]:
            crash(victims)
            next_at = time.monotonic() + PAUSE
            until("the cluster is ready", lambda: lost(nodes, "pro"))
            while time.monotonic() < next_at:
                for (tier, limit), before in most.items():
                    most[tier, limit] = max(before, lost(nodes, tier).get(limit, 0))
                time.sleep(0.5)
    for (tier, limit), percent in most.items():
        print(f"{tier}: {percent:.2f} % of a {limit}")
    is_bounded = all(percent <= (0 if tier == "free" else PERCENT_MAX[limit]) for (tier, limit), percent in most.items())
    return is_bounded and any(most.values())


if __name__ == "__main__":
    sys.exit(not main(str(Path(sys.argv[1]).resolve()), int(sys.argv[2]) if sys.argv[2:] else 600))
