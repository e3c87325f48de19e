#!/usr/bin/env python3
"""Usage: instructions.py BINARY...

Prints the user instructions that a check costs each binary: of one limit, plain and over TLS; of
a bucket and a window, of two windows, and of a sliding window; and of one limit in a cluster, for
its three nodes together. Then, on a node that keeps denials: of a denial, and of a calendar window
without and with `keep`. It needs valgrind.
Callgrind counts a short run and a long one, and the difference leaves out the start and the new
counters. The first binary is the client of all.
"""

import re
import socket
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

SHORT, LONG = 100_000, 500_000
INIT_TRIES_MAX = 100

POLICY = """schema = 1
[api.shop]
class.one = ["GET *"]
class.two = ["POST *"]
class.windows = ["PUT *"]
class.sliding = ["DELETE *"]
class.denied = ["PATCH /denied"]
class.calendar = ["PATCH /calendar"]
limit.read = { on = "one", per = ["team"], bucket = "1/s burst 100000" }
limit.write = { on = "two", per = ["team"], bucket = "1/s burst 100000" }
limit.daily = { on = "two", per = ["team"], fixed = "100000/day" }
limit.windows = { on = "windows", per = ["team"], fixed = "100000/min, 1000000/day" }
limit.sliding = { on = "sliding", per = ["team"], sliding = "100000/min" }
limit.denied = { on = "denied", per = ["team"], bucket = "1/day" }
limit.calendar = { on = "calendar", per = ["team"], calendar = "100000/day" }
"""


class Case(NamedTuple):
    name: str
    limits: str = "one"
    tls: bool = False
    nodes: int = 1
    has_data: bool = False
    policy: str = POLICY


CASES = [
    Case("plain"),
    Case("TLS", tls=True),
    Case("two limits", "two"),
    Case("windows", "windows"),
    Case("sliding", "sliding"),
    Case("cluster", nodes=3, has_data=True),
    Case("denied", "denied", has_data=True),
    Case("calendar", "calendar", has_data=True),
    Case("kept", "calendar", has_data=True, policy=POLICY.replace("calendar = \"", 'keep = "35day", calendar = "')),
]


def free_address() -> str:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return f"127.0.0.1:{listener.getsockname()[1]}"


def begin_cluster(client: str, admin: str, peers: list[str]) -> None:
    members = [f"--member={node}={peer}" for node, peer in enumerate(peers, 1)]
    for _ in range(INIT_TRIES_MAX):
        init = [client, "cluster", "init", f"--admin={admin}", *members]
        if subprocess.run(init, capture_output=True, check=False).returncode == 0:
            return
        time.sleep(0.5)
    sys.exit("the cluster did not begin")


def count(server: str, client: str, folder: str, checks: int, case: Case) -> int:
    """The instructions of the servers that answer so many checks."""
    admins, peers = ([free_address() for _ in range(case.nodes)] for _ in range(2))
    with tempfile.TemporaryDirectory(dir=folder) as run:
        with ExitStack() as stack:
            processes: list[subprocess.Popen[str]] = []
            for node, (admin, peer) in enumerate(zip(admins, peers, strict=True), 1):
                serve = ["valgrind", "--tool=callgrind", f"--callgrind-out-file={run}/{node}.out"]
                serve += [server, "serve", "--workers=1", "--listen=127.0.0.1:0"]
                serve += [f"--admin={admin}", "--policy=policy.toml"]
                serve += ["--tls=node"] if case.tls else []
                serve += [f"--data={run}/{node}"] if case.has_data else []
                if case.nodes > 1:
                    serve += ["--cluster=bench", f"--node-id={node}"]
                    # Under callgrind the log is so slow that nodes would give local answers.
                    serve += [f"--peer-listen={peer}", "--election-timeout=2s"]
                process = subprocess.Popen(
                    serve, cwd=folder, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True
                )
                processes.append(stack.enter_context(process))
                stack.callback(process.terminate)
            if case.nodes > 1:
                begin_cluster(client, admins[0], peers)
            lines = "".join(it.stdout.readline() for it in processes if it.stdout)
            addresses = re.findall(r" binary (\S+)", lines)
            if len(addresses) < case.nodes:
                sys.exit(f"{server} did not start")
            bench = [client, "bench", f"--server={','.join(addresses)}", f"--requests={checks}"]
            bench += ["--api=shop", f"--class={case.limits}", "--keys=1000", "--connections=4"]
            bench += ["--in-flight=128", *(["--tls=client"] if case.tls else [])]
            subprocess.run(bench, cwd=folder, check=True, stdout=subprocess.DEVNULL)
        total = re.compile(r"^(?:totals|summary): (\d+)", re.MULTILINE)
        return sum(int(total.findall(out.read_text())[0]) for out in Path(run).glob("*.out"))


def main() -> None:
    binaries = [str(Path(name).resolve()) for name in sys.argv[1:]] or sys.exit(__doc__)
    with tempfile.TemporaryDirectory() as folder:
        for arguments in ["ca", "node 127.0.0.1", "client client"]:
            cert = [binaries[0], "cert", *arguments.split()]
            subprocess.run(cert, cwd=folder, check=True, stdout=subprocess.DEVNULL)
        for case in CASES:
            Path(folder, "policy.toml").write_text(case.policy)
            for binary in binaries:
                short, long = (count(binary, binaries[0], folder, n, case) for n in (SHORT, LONG))
                print(f"{case.name:10} {(long - short) / (LONG - SHORT):6.0f} {binary}", flush=True)


if __name__ == "__main__":
    main()
