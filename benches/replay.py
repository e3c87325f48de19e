#!/usr/bin/env python3
"""Measures `tollkeeper replay` beside GoAccess, on one and on ten million generated lines of nginx.

    benches/replay.py target/release/tollkeeper [MILLIONS...]

It needs `goaccess`, and prints the CPU time and the most memory of each. docs/reference/replay.md has the figures.
"""

import os
import random
import subprocess
import sys
import tempfile
import time
from pathlib import Path

CUSTOMERS = 50_000
LINES_PER_SECOND = 200
POLICY = """schema = 1
[api.shop.limit]
all = { per = ["ip"], bucket = "1/s burst 20" }
writes = { on = "POST *", per = ["ip"], fixed = "100/hour" }
"""


def write_log(path: Path, lines: int) -> None:
    """Writes lines that are a little out of order. A few customers make most requests."""
    chance = random.Random(1)
    ends = [
        f'"{chance.choice(["GET", "GET", "POST"])} /v1/items/{number}?page=2 HTTP/1.1" 200 {number} "-" "shop-sdk/1.{number % 9}"\n'
        for number in range(1000)
    ]
    ips = [f"10.{number >> 16}.{number >> 8 & 255}.{number & 255}" for number in range(CUSTOMERS)]
    with path.open("w") as log:
        for second in range(lines // LINES_PER_SECOND):
            times = [time.strftime("%d/%b/%Y:%H:%M:%S", time.gmtime(1_798_358_400 + second - late)) for late in (0, 0, 0, 2)]
            log.writelines(
                f"{ips[int(CUSTOMERS * chance.random() ** 3)]} - - [{times[line % 4]} +0000] {chance.choice(ends)}"
                for line in range(LINES_PER_SECOND)
            )


def measure(command: list[str]) -> tuple[float, float]:
    """The CPU seconds and the megabytes of a command."""
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL) as process:
        _, status, usage = os.wait4(process.pid, 0)
    if status != 0:
        sys.exit(f"{command[0]} has failed")
    return usage.ru_utime + usage.ru_stime, usage.ru_maxrss / 1000


def main() -> None:
    binary, *sizes = sys.argv[1:]
    with tempfile.TemporaryDirectory() as folder:
        log, policy = Path(folder, "access.log"), Path(folder, "policy.toml")
        policy.write_text(POLICY)
        replay = [binary, "replay", "--policy", str(policy), str(log)]
        commands = {
            "replay": replay,
            "GoAccess": ["goaccess", str(log), "--log-format=COMBINED", "--no-progress", "-o", f"{folder}/report.json"],
            "replay --suggest": [*replay, "--suggest"],
        }
        for lines in (int(float(millions) * 1e6) for millions in sizes or ["1", "10"]):
            write_log(log, lines)
            for name, command in commands.items():
                seconds, megabytes = measure(command)
                print(f"{lines:,} lines, {name}: {seconds:.1f} s, {lines / seconds:,.0f} a second, {megabytes:.0f} MB", flush=True)


if __name__ == "__main__":
    main()
