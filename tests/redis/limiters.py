"""Runs unmodified limiters on redis-server, on one node and on three, and compares their decisions.

Each entry of callers/ is a table of small programs, and runs as three processes. In the cluster, each process
calls another node. A setup is tried in four ways, none of which depends on the machine's speed:

- in turns: 9 requests under a limit of 5. Decisions and remaining counts must be Redis'.
- at once: 75 requests under a limit of 40. As many must pass as on Redis. A limiter that is racy on Redis
  too must allow at least the limit, and deny afterwards.
- across an expiry: requests until one is denied. When two windows have passed, the whole limit must pass.
- across a move: 3 requests on Redis under a limit of 5, `redis import` while Redis is in use, and 4 more. Their
  decisions and remaining counts must be those that Redis goes on to give.

A setup is *silently wrong* if its decisions differ although the application saw no error. $ONLY picks the
setups whose names have this text.

A caller first prints the names of its setups. For each line [name, port, key, limit, seconds, requests] it
prints a list: false for a denial, true or the remaining count for an allowed request, or an error's text.
"""
import json
import os
import signal
import subprocess
import sys
import time
import zlib
from collections import Counter
from collections.abc import Iterator
from multiprocessing.pool import ThreadPool
from pathlib import Path
from typing import Any

from compiled import compiled_callers
from servers import (
    HERE,
    HOME,
    Redis,
    Tollkeeper,
    cluster,
    early_cluster,
    spawn,
    tollkeeper,
)

# Seconds. Nothing refills in a long window, and a run almost never meets the end of one.
LONG, SHORT = 1_000_000, 2
RACY = " (racy)"
Answer = bool | int | str
Seen = dict[str, object]


def commands() -> Iterator[tuple[list[object], dict[str, str]]]:
    """The command and the environment of each caller."""
    yield [sys.executable, "-W", "ignore", HERE / "callers/pypi.py"], {}
    yield ["node", HERE / "callers/npm.cjs"], {}
    for command in compiled_callers():
        yield command, {}
    usr = HOME / "debian/usr"
    if not usr.exists():
        print("SKIPPED the limiters for PHP and Ruby: Debian's packages are not unpacked")
        return

    def paths(*patterns: str) -> str:
        return ":".join(str(path) for pattern in patterns for path in sorted(usr.glob(pattern)))

    libraries = {"LD_LIBRARY_PATH": paths("lib", "lib/*-linux-*")}
    settings = [f"-dextension={paths(f'lib/php/*/{name}.so')}" for name in ("ctype", "mbstring", "igbinary", "redis")]
    yield [paths("bin/php[0-9]*"), "-n", *settings, f"-dinclude_path={usr}/share/php", HERE / "callers/debian.php"], libraries
    ruby = {"RUBYLIB": paths("lib/ruby/vendor_ruby", "lib/ruby/[0-9]*", "lib/*/ruby/[0-9]*"),
            "GEM_PATH": paths("share/rubygems-integration/*", "lib/ruby/gems/*")}
    yield [usr / "bin/ruby", HERE / "callers/debian.rb"], libraries | ruby


class Callers:
    def __init__(self, command: list[object], environment: dict[str, str]) -> None:
        self.file = Path(str(command[-1])).name
        self.processes = [spawn(*command, env=os.environ | environment, stdin=subprocess.PIPE,
                                stdout=subprocess.PIPE, text=True, bufsize=1) for _ in range(3)]
        names, *_ = map(self.read, range(3))
        self.names = [name for name in names if os.environ.get("ONLY", "") in name]

    def read(self, caller: int) -> Any:
        line = self.processes[caller].stdout.readline()
        assert line.startswith("["), f"{self.file} has ended, or printed something else: {line!r}"
        return json.loads(line)


class Trial:
    """One setup on one kind of server."""

    def __init__(self, callers: Callers, name: str, ports: list[int]) -> None:
        self.callers, self.name, self.ports = callers, name, ports
        self.seen: Seen = {}
        self.errors: list[str] = []

    def ask(self, who: list[int], key: str, limit: int, seconds: int, requests: int = 1) -> list[Answer]:
        """These callers send their requests at the same time."""
        key = f"{key}{zlib.crc32(self.name.encode())}"
        for caller in who:
            line = [self.name, self.ports[caller % len(self.ports)], key, limit, seconds, requests]
            print(json.dumps(line), file=self.callers.processes[caller].stdin)
        answers = [answer for caller in who for answer in self.callers.read(caller)]
        self.errors += [answer for answer in answers if isinstance(answer, str)]
        # Some limiters count two requests in one millisecond as one.
        time.sleep(0.002)
        return answers

    def is_ever_denied(self, key: str, limit: int, seconds: int, requests: int) -> bool:
        return any(self.ask([turn % 3], key, limit, seconds)[0] is False for turn in range(requests))

    def before_expiry(self) -> None:
        self.seen["denies before the expiry"] = self.is_ever_denied("short", 2, SHORT, 60)

    def in_one_window(self) -> None:
        self.seen["in turns"] = self.in_turns("turns", 9)
        allowed = sum(answer is not False for answer in self.ask([0, 1, 2], "once", 40, LONG, 25))
        self.seen["allowed at once"] = min(allowed, 40) if RACY in self.name else allowed
        self.seen["denies afterwards"] = self.is_ever_denied("once", 40, LONG, 41)

    def after_expiry(self) -> None:
        self.seen["allows after the expiry"] = [self.ask([turn], "short", 2, SHORT)[0] is not False for turn in (1, 2)]

    def in_turns(self, key: str, requests: int) -> str:
        return json.dumps([self.ask([turn % 3], key, 5, LONG)[0] for turn in range(requests)])

    def verdict(self, expected: Seen) -> tuple[str, str]:
        if self.errors:
            return "error", self.errors[0][:300]
        wrong = [f"{what}: {self.seen[what]}, not {value}" for what, value in expected.items() if self.seen[what] != value]
        return "silently wrong" if wrong else "equal", "; ".join(wrong)


def run(command: list[object], environment: dict[str, str]) -> list[list[Trial]]:
    callers = Callers(command, environment)
    table = [[Trial(callers, name, ports) for ports in SERVERS.values()] for name in callers.names]
    trials = [trial for row in table for trial in row]
    for trial in trials:
        trial.before_expiry()
    expired_at = time.monotonic() + 2 * SHORT + 1.5
    for trial in trials:
        trial.in_one_window()
    time.sleep(max(0, expired_at - time.monotonic()))
    for trial in trials:
        trial.after_expiry()
    for reference, *_ in table:
        reference.in_turns("moved", 3)
    return table


def move(rows: list[list[Trial]]) -> None:
    """Imports the keys of Redis while its first setup goes on making new ones."""
    targets = [f"127.0.0.1:{ports[-1]}" for ports in list(SERVERS.values())[1:]]
    source = f"127.0.0.1:{SERVERS['Redis'][0]}"
    imports = ThreadPool(1).map_async(lambda to: tollkeeper("redis", "import", source, "--to", to), targets)
    requests = 0
    while not imports.ready():
        requests += len(rows[0][0].ask([0, 1, 2], f"busy{requests % 1000}", 40, LONG, 3))
    print(f"during {requests} requests:", *map(str.strip, imports.get()), sep="\n  ")
    for trial in (trial for row in rows for trial in row):
        trial.seen["after a move"] = trial.in_turns("moved", 4)


signal.signal(signal.SIGALRM, lambda *_: sys.exit("a caller hangs"))
signal.alarm(600)
# A busy machine must not start an election.
SERVERS = {"Redis": [Redis().port], "one node": [Tollkeeper().port],
           "three nodes": [node.port for node in cluster("--election-timeout", "2s")],
           "early replies": [node.port for node in early_cluster("--election-timeout", "2s")[:2]]}
SANE: Seen = {"denies before the expiry": True, "allowed at once": 40, "denies afterwards": True,
              "allows after the expiry": [True, True]}
verdicts: Counter[str] = Counter()
# Its threads are daemons, so a caller that hangs cannot hold up the exit.
tables = ThreadPool(4).starmap(run, list(commands()), 1)
rows = [row for table in tables for row in table]
move(rows)
for reference, *ours in rows:
    if why := reference.verdict(SANE)[1]:
        verdicts["broken"] += 1
        print(f"{reference.name} fails on Redis: {why}")
        continue
    found = {where: trial.verdict(reference.seen) for where, trial in zip(list(SERVERS)[1:], ours, strict=True)}
    # Of the three verdicts, the worst is the last in the alphabet.
    worst = max(verdict for verdict, _ in found.values())
    verdicts[worst] += 1
    print(f"{worst:15}{reference.name}")
    for where, (verdict, why) in found.items():
        if why:
            print(f"{'':17}{where}, {verdict}: {why}")
print(f"{verdicts.total()} setups:", ", ".join(f"{verdicts[of]} {of}" for of in ("equal", "error", "silently wrong")))
sys.exit(verdicts.keys() != {"equal"})
