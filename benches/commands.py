#!/usr/bin/env python3
"""Usage: commands.py OLD_BINARY NEW_BINARY [ROUNDS]

Compares the CPU time of replays, imports and exports, the command's and the server's together. The release
build does not optimize this code in full, so run it after a change of that profile.

In each round both binaries do the same work in turns. It prints the median of their seconds, and of the ratio.
"""

import gzip
import os
import re
import resource
import statistics
import subprocess
import sys
import tempfile
from collections import defaultdict
from contextlib import ExitStack
from pathlib import Path

from replay import POLICY as REPLAY_POLICY
from replay import write_log

ROWS = 50_000
POLICY = """schema = 1
[api.shop]
log_attrs = ["account"]
class.all = ["GET *"]
limit.plan = { per = ["account"], calendar = "1000/month", keep = "400day" }
[api.paid]
subject.account = ["key"]
limit.credits = { per = ["account"], prepaid = true }
"""
COMMANDS = [
    "replay --policy replay.toml access.log",
    "replay --policy replay.toml --suggest access.log.gz",
    "policy import envoy rules.yaml",
    "identity import keys.csv",
    "identity export",
    "override import overrides.csv",
    "override export",
    "credits import grants.csv",
    "credits export",
    "history totals shop --csv",
]


def write_table(name: str, header: str, row: str, rows: int = ROWS) -> None:
    Path(name).write_text("\n".join([header, *(row.replace("#", str(number)) for number in range(rows)), ""]))


def write_files() -> None:
    Path("policy.toml").write_text(POLICY)
    Path("replay.toml").write_text(REPLAY_POLICY)
    write_log(Path("access.log"), 4 * ROWS)
    Path("access.log.gz").write_bytes(gzip.compress(Path("access.log").read_bytes(), 1))
    write_table("keys.csv", "api,key,account", "paid,k#,a#")
    write_table("overrides.csv", "limit,account,quota", "shop.plan,a#,2000/month")
    write_table("grants.csv", "limit,account,id,amount", "paid.credits,a#,order-#,100")
    rule = "- {key: user, value: u#, rate_limit: {unit: minute, requests_per_unit: 1#}}"
    write_table("rules.yaml", "domain: shop\ndescriptors:", rule, 500)


class Server:
    """A single node that has totals."""

    def __init__(self, binary: str, stack: ExitStack) -> None:
        serve = [binary, "serve", "--policy=policy.toml", "--listen=127.0.0.1:0", "--admin=127.0.0.1:0"]
        process = subprocess.Popen(serve, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True)
        stack.enter_context(process)
        stack.callback(process.terminate)

        assert process.stdout
        server, admin = re.findall(r"127\.0\.0\.1:\d+", process.stdout.readline())
        self.binary = binary
        self.stat = Path(f"/proc/{process.pid}/stat")
        self.environment = os.environ | {"TOLLKEEPER_SERVER": server, "TOLLKEEPER_ADMIN": admin}
        self.measure(f"bench --api shop --class all --keys {ROWS} --requests {3 * ROWS}")

    def seconds(self) -> float:
        """The CPU time so far, of the server and of all commands."""
        user, system = self.stat.read_text().rpartition(")")[2].split()[11:13]
        commands = resource.getrusage(resource.RUSAGE_CHILDREN)
        return (int(user) + int(system)) / os.sysconf("SC_CLK_TCK") + commands.ru_utime + commands.ru_stime

    def measure(self, command: str) -> float:
        before = self.seconds()
        done = subprocess.run([self.binary, *command.split()], env=self.environment, capture_output=True, check=False)
        if done.returncode != 0:
            sys.exit(f"{command}: {(done.stderr or done.stdout).decode()}")
        return self.seconds() - before


def main() -> None:
    if len(sys.argv) not in (3, 4):
        sys.exit(__doc__)
    binaries = [os.path.abspath(name) for name in sys.argv[1:3]]
    rounds = int(sys.argv[3]) if sys.argv[3:] else 7

    pairs: dict[str, list[tuple[float, float]]] = defaultdict(list)
    with tempfile.TemporaryDirectory() as folder:
        os.chdir(folder)
        write_files()
        for _ in range(rounds):
            with ExitStack() as stack:
                old, new = (Server(binary, stack) for binary in binaries)
                for command in COMMANDS:
                    pairs[command].append((old.measure(command), new.measure(command)))

    for command, measured in pairs.items():
        before, after = map(statistics.median, zip(*measured, strict=True))
        ratio = statistics.median(second / first for first, second in measured)
        print(f"{before:6.3f} s {after:6.3f} s {ratio:5.2f}  {command}")


if __name__ == "__main__":
    main()
