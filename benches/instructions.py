#!/usr/bin/env python3
"""Usage: instructions.py [--case NAME]... [--profiles DIR] [--guard] BINARY...

Prints the user instructions that a check costs each binary, and their ratio to those of the first. CASES
has the protocols and the kinds of limits. In a cluster, the three nodes count together. It needs valgrind.

Callgrind counts only after a short run has made the counters. The first binary is the client of the
binary protocol for all. Timed work would make the figures depend on the machine. So the threads that sweep
the table and write the denial history do not count, and what the others take in an idle span of the same
length is subtracted.
--profiles keeps callgrind's files, which show where the instructions go.

--guard runs the client libraries' checks and the unpipelined ones, and fails if one takes a tenth more than
docs/internals/measurements.md records.
"""

import argparse
import re
import shutil
import subprocess
import sys
import tempfile
import time
from datetime import date, timedelta
from pathlib import Path
from typing import NamedTuple

from frontend_clients import Client, envoy, forward_auth, json_check, redis
from servers import Node, leader_of, planned, require, start

RISE_MAX = 1.1
KEYS = 1000
MAIN_THREAD = "-01"
MEASUREMENTS = Path(__file__).resolve().parent.parent / "docs/internals/measurements.md"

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

# What a real client asks for: a route, two limits and three headers. `bench --as-client` adds the idempotency key.
JOB = """schema = 1
[api.shop]
log_attrs = ["team"]
headers.preset = "x-ratelimit"
class.read = ["GET /v1/items/*"]
limit.rate = { on = "read", per = ["team"], bucket = "100/hour burst 50000" }
limit.daily = { on = "read", per = ["team"], calendar = "500000/day" }
"""
JOB_REQUEST = "GET /v1/items/7"

# The job, with an API key that maps to an account and a tier, a sliding window and totals.
ACCOUNT_JOB = """schema = 1
[api.shop]
tiers = ["free", "pro"]
subject.account = ["api_key"]
headers.preset = "x-ratelimit"
class.read = ["GET /v1/items/*"]
limit.rate = { on = "read", per = ["account"], sliding.tier = { free = "10/min", pro = "50000/min" } }
limit.daily = { on = "read", per = ["account"], calendar.tier = { free = "99/day", pro = "500000/day" }, keep = "35day" }
"""

# The plan is used up by the first check, so credits pay.
SELLING = """schema = 1
[api.shop]
class.one = ["GET *"]
limit.plan = { per = ["team"], calendar = "1/month", keep = "35day", split = true, otherwise = "credits" }
limit.credits = { per = ["team"], prepaid = true, low = 100, keep = "35day", otherwise = "overage" }
limit.overage = { per = ["team"], calendar = "1000/month", keep = "35day" }
"""


class Customer(NamedTuple):
    """The only customer of a case, who has one open grant."""

    past_grants: int = 1
    holds: int = 0


class Case(NamedTuple):
    name: str
    limits: str = "one"
    tls: bool = False
    nodes: int = 1
    has_data: bool = False
    policy: str = POLICY
    checks: int = 400_000
    connections: int = 4
    in_flight: int = 128
    port: str = "listen"
    client: Client | None = None
    customer: Customer | None = None
    as_client: bool = False
    at_leader: bool = False
    keys: int | None = None

    @property
    def is_guarded(self) -> bool:
        """Whether checks come from a client library, or one node gets one at a time, as from a pool."""
        is_lone = self.nodes == 1 and (self.client is not None or self.in_flight == 1)
        return (self.as_client or is_lone) and self.keys is None


SCRIPT = "local count = redis.call('INCR', KEYS[1]); redis.call('EXPIRE', KEYS[1], 999); return count + 0"
TOLL_CHECK = redis("TOLL.CHECK", "shop", "GET", "/", "team", "TEAM")
KEPT = POLICY.replace('calendar = "', 'keep = "35day", calendar = "')
JOB_KEPT = JOB.replace('calendar = "', 'keep = "35day", calendar = "')
JOB_DENIED = JOB.replace("100/hour burst 50000", "1/day")
FULL_LIMIT = POLICY.replace('bucket = "1/s burst 100000" }', 'bucket = "100/day", max_keys = 1000 }')
FROM_MEMORY = POLICY.replace("[api.shop]", '[api.shop]\nanswer = "memory"').replace("1/s", "9999/s")

CASES = [
    Case("plain"),
    Case("TLS", tls=True),
    Case("two limits", "two"),
    Case("windows", "windows"),
    Case("sliding", "sliding"),
    Case("client", JOB_REQUEST, policy=JOB, checks=100_000, as_client=True),
    Case("client denied", JOB_REQUEST, policy=JOB_DENIED, checks=100_000, as_client=True),
    Case("client account", JOB_REQUEST, policy=ACCOUNT_JOB, checks=100_000, as_client=True),
    Case("cluster", nodes=3, has_data=True),
    Case("cluster client", JOB_REQUEST, nodes=3, has_data=True, policy=JOB, checks=100_000, as_client=True),
    Case(
        "leader client", JOB_REQUEST, nodes=3, has_data=True, policy=JOB, checks=100_000, as_client=True, at_leader=True
    ),
    Case("cluster kept", JOB_REQUEST, nodes=3, has_data=True, policy=JOB_KEPT, checks=100_000, as_client=True),
    Case("full limit", policy=FULL_LIMIT, keys=100_000_000),
    Case("full limit client", "GET /", policy=FULL_LIMIT, keys=100_000_000, checks=100_000, as_client=True),
    Case("denied", "denied", has_data=True),
    Case("calendar", "calendar", has_data=True),
    Case("kept", "calendar", has_data=True, policy=KEPT),
    Case("paid", policy=SELLING, checks=20_000, customer=Customer()),
    Case("9000 grants", policy=SELLING, checks=20_000, customer=Customer(past_grants=9000)),
    Case("1 hold", policy=SELLING, checks=20_000, customer=Customer(holds=1)),
    Case("1000 holds", policy=SELLING, checks=20_000, customer=Customer(holds=1000)),
    Case("paid alone", policy=SELLING, checks=5000, connections=1, in_flight=1, customer=Customer()),
    Case("one by one", checks=5000, connections=1, in_flight=1),
    Case("entry", nodes=3, has_data=True, checks=1000, connections=1, in_flight=1),
    Case("pool", nodes=3, has_data=True, checks=20_000, connections=50, in_flight=1),
    Case("memory", nodes=3, has_data=True, policy=FROM_MEMORY),
    Case("TOLL.CHECK", checks=5000, port="resp", client=TOLL_CHECK),
    Case("CL.THROTTLE", checks=5000, port="resp", client=redis("CL.THROTTLE", "TEAM", "99999", "1", "1")),
    Case("INCREX", checks=5000, port="resp", client=redis("INCREX", "TEAM")),
    Case("Lua", checks=5000, port="resp", client=redis("EVAL", SCRIPT, "1", "TEAM")),
    Case("JSON", checks=5000, port="http", client=json_check),
    Case("forward-auth", checks=5000, port="http", client=forward_auth),
    Case("Envoy", checks=5000, port="rls", client=envoy),
]


def configure(node: Node, case: Case, folder: str, run: str) -> None:
    node.wrapper = ["valgrind", "--tool=callgrind", "--separate-threads=yes"]
    node.wrapper += [f"--callgrind-out-file={run}/{node.number}.out", f"--vgdb-prefix={node.directory}/vgdb"]
    if case.customer:
        node.wrapper.append("--instr-atstart=no")

    node.has_data = case.has_data
    node.flags.append("--workers=1")
    if case.tls:
        node.flags.append(f"--tls={folder}/node")
    if case.client:
        node.listeners.append(case.port)
    if case.port == "http":
        node.flags += ["--http-trusted=127.0.0.1", "--http-headers=team=X-Team"]
    if case.nodes > 1:
        # Under callgrind the log is so slow that nodes would give local answers.
        node.flags.append("--election-timeout=2s")


def send(case: Case, client: str, folder: str, ports: list[int], checks: int) -> None:
    if case.client:
        case.client(ports[0], checks)
        return
    servers = ",".join(f"127.0.0.1:{port}" for port in ports[: case.connections])
    bench = [client, "bench", f"--server={servers}", f"--requests={checks}", "--api=shop", f"--class={case.limits}"]
    keys = 1 if case.customer else case.keys or min(KEYS, case.checks // 50)
    bench += [f"--keys={keys}", f"--connections={case.connections}"]
    bench += [f"--in-flight={case.in_flight}", *(["--tls=client"] if case.tls else [])]
    if case.as_client:
        # Callgrind is too slow for the clients' default deadline.
        bench += ["--as-client", "--deadline=30s"]
    done = subprocess.run(bench, cwd=folder, check=False, capture_output=True, text=True)
    # On a full limit, new keys get local fallback decisions, which `bench` counts as errors.
    is_expected = "failed open" in done.stderr if case.policy == FULL_LIMIT else done.returncode == 0
    require(is_expected, f"{case.name}: bench exited {done.returncode}: {done.stderr}")


def open_account(customer: Customer, node: Node) -> None:
    """Gives the first key of `bench` its grants and holds. Past grants are used up and expired in turns."""
    team = "00000000"
    rows = ["limit,team,id,amount,used,expires"]
    for number in range(customer.past_grants):
        fate = f"50,{date(2000, 1, 1) + timedelta(number)}" if number % 2 else "100,"
        rows.append(f"shop.credits,{team},past-{number},100,{fate}")
    rows.append(f"shop.credits,{team},open,1000000000,0,")
    (node.directory / "grants.csv").write_text("\n".join(rows))

    node.run("credits import grants.csv")
    for _ in range(customer.holds):
        node.run(f"reserve shop one team={team}")


def record_identities(node: Node) -> None:
    """Gives each key of `bench` an account of its own."""
    rows = [f"{key:08},account-{key},pro" for key in range(KEYS)]
    (node.directory / "identities.csv").write_text("\n".join(["api_key,account,tier", *rows]))
    node.run("identity import identities.csv")


def tell_callgrind(nodes: list[Node], *command: str) -> None:
    for node in nodes:
        vgdb = ["vgdb", f"--vgdb-prefix={node.directory}/vgdb", f"--pid={node.process.pid}"]
        subprocess.run([*vgdb, *command], check=True, capture_output=True)


def profile(server: str, client: str, folder: str, run: str, case: Case) -> list[Path]:
    """Runs a case in the folder `run`, and returns callgrind's file for each thread that counts.

    Beside each is one with `out.2` in its name, of an idle span of the same length.
    """
    with planned(server, case.policy, case.nodes) as nodes:
        for node in nodes:
            configure(node, case, folder, run)
        start(nodes)
        ports = [node.ports[case.port] for node in ([leader_of(nodes)] if case.at_leader else nodes)]

        if case.customer:
            open_account(case.customer, nodes[0])
            tell_callgrind(nodes, "instrumentation", "on")
        if case.policy == ACCOUNT_JOB:
            record_identities(nodes[0])
        send(case, client, folder, ports, case.checks // 4)
        tell_callgrind(nodes, "zero")
        began = time.monotonic()
        send(case, client, folder, ports, case.checks)
        took = time.monotonic() - began
        tell_callgrind(nodes, "dump")
        time.sleep(took)
        tell_callgrind(nodes, "dump")
    return [file for file in Path(run).glob("*.out.1-*") if not does_timed_work(file)]


def idle_profile(file: Path) -> Path:
    return file.with_name(file.name.replace("out.1", "out.2"))


def does_timed_work(file: Path) -> bool:
    """The history's periodic write may fall into either span, and would add or subtract 5 % of a denial."""
    return file.name.endswith(MAIN_THREAD) or any("sqlite3" in span.read_text() for span in (file, idle_profile(file)))


def instructions(file: Path) -> int:
    return int(re.findall(r"^totals: (\d+)", file.read_text(), re.MULTILINE)[0])


def compare(case: Case, binaries: list[str], folder: str, profiles: Path | None) -> list[float]:
    costs = []
    for number, binary in enumerate(binaries, 1):
        with tempfile.TemporaryDirectory(dir=folder) as run:
            files = profile(binary, binaries[0], folder, run, case)
            idle = sum(instructions(idle_profile(file)) for file in files)
            costs.append((sum(map(instructions, files)) - idle) / case.checks)
            if profiles:
                profiles.mkdir(parents=True, exist_ok=True)
                for file in files:
                    shutil.copy(file, profiles / f"{case.name}-binary-{number}-node-{file.name}")
        print(f"{case.name:14} {costs[-1]:7.0f} {costs[-1] / costs[0]:6.3f} {binary}", flush=True)
    return costs


def recorded(case: Case) -> int:
    row = re.search(rf"^\| `{re.escape(case.name)}` \|.*\| ([\d,]+) \|$", MEASUREMENTS.read_text(), re.MULTILINE)
    if not row:
        sys.exit(f"{MEASUREMENTS.name} records no count for `{case.name}`")
    return int(row[1].replace(",", ""))


def main() -> None:
    parser = argparse.ArgumentParser(usage=__doc__)
    parser.add_argument("--case", action="append", choices=[case.name for case in CASES])
    parser.add_argument("--profiles", type=Path)
    parser.add_argument("--guard", action="store_true")
    parser.add_argument("binaries", nargs="+", type=Path)
    options = parser.parse_args()
    binaries = [str(path.resolve()) for path in options.binaries]
    cases = [case for case in CASES if not options.case or case.name in options.case]
    if options.guard:
        cases = [case for case in cases if case.is_guarded]
        if not cases:
            sys.exit("--guard needs a case with unpipelined checks, or those of a client library")

    with tempfile.TemporaryDirectory() as folder:
        for arguments in ["ca", "node 127.0.0.1", "client client"]:
            cert = [binaries[0], "cert", *arguments.split()]
            subprocess.run(cert, cwd=folder, check=True, stdout=subprocess.DEVNULL)
        costs = {case: max(compare(case, binaries, folder, options.profiles)) for case in cases}

    risen = [case for case in cases if options.guard and costs[case] >= RISE_MAX * recorded(case)]
    if risen:
        sys.exit("\n".join(f"{case.name} has risen from {recorded(case)} to {costs[case]:.0f}" for case in risen))


if __name__ == "__main__":
    main()
