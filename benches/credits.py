#!/usr/bin/env python3
"""Usage: credits.py BINARY [CUSTOMERS]

Gives a million customers, or CUSTOMERS, three grants each on a single node. Prints their resident memory beside what
`policy check` predicts, their snapshot, and the time of a restart.

The first figure of memory includes what the allocator keeps of the import. Nothing is charged, so there are no totals.
"""

import json
import re
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

CUSTOMERS = 1_000_000
CUSTOMERS_PER_BATCH = 1000
AMOUNT = 5000
EXPIRIES = [None, f"{time.gmtime().tm_year + 2}-01-01", f"{time.gmtime().tm_year + 3}-01-01"]
POLICY = """schema = 1
[api.shop]
log_attrs = ["account"]
limit.credits = { per = ["account"], prepaid = true }
"""


@dataclass
class Node:
    process: int
    admin: str

    def post(self, route: str, body: dict[str, Any]) -> Any:
        url = f"http://{self.admin}/v1/credits/{route}"
        request = urllib.request.Request(url, json.dumps(body).encode(), {"Content-Type": "application/json"})
        with urllib.request.urlopen(request) as answer:
            return json.load(answer)

    def resident_megabytes(self) -> float:
        status = Path(f"/proc/{self.process}/status").read_text()
        return int(re.findall(r"RssAnon:\s*(\d+)", status)[0]) * 1024 / 1e6


@contextmanager
def serve(binary: str, folder: str) -> Iterator[Node]:
    command = [binary, "serve", "--policy=policy.toml", "--data=data", "--max-memory=8GB"]
    command += ["--snapshot-interval=1h", "--listen=127.0.0.1:0", "--admin=127.0.0.1:0"]
    with subprocess.Popen(command, cwd=folder, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True) as process:
        try:
            ready = process.stdout.readline() if process.stdout else ""
            yield Node(process.pid, re.findall(r"admin http://(\S+)", ready)[0])
        finally:
            process.terminate()


def balance_of(customer: int) -> dict[str, Any]:
    return {"api": "shop", "limit": "credits", "key": {"account": f"a{customer:09}"}}


def grants_of(customer: int) -> Iterator[dict[str, Any]]:
    for number, expires in enumerate(EXPIRIES):
        yield {**balance_of(customer), "id": f"order-{customer:09}-{number}", "amount": AMOUNT, "expires": expires}


def print_prediction(binary: str, folder: str, customers: int) -> None:
    summary = subprocess.check_output([binary, "policy", "check", "policy.toml"], cwd=folder, text=True)
    print(summary, end="")
    per_customer, per_grant = re.findall(r"(\d+) bytes for each customer and (\d+) for each grant", summary)[0]
    name = len("account=") + len(balance_of(0)["key"]["account"])
    size = int(per_customer) + name + sum(int(per_grant) + len(grant["id"]) for grant in grants_of(0))
    print(f"with names and ids, that predicts {customers * size / 1e6:.0f} MB for {customers:,} customers", flush=True)


def measure(binary: str, folder: str, customers: int) -> None:
    with serve(binary, folder) as node:
        empty = node.resident_megabytes()
        began = time.monotonic()
        for first in range(0, customers, CUSTOMERS_PER_BATCH):
            batch = range(first, min(first + CUSTOMERS_PER_BATCH, customers))
            rows = [grant for customer in batch for grant in grants_of(customer)]
            node.post("batch", {"rows": rows, "dry_run": False})
        print(f"the grants take {time.monotonic() - began:.1f} s")
        print(f"{node.resident_megabytes() - empty:.0f} MB more are resident", flush=True)
        subprocess.run([binary, "snapshot", "now", f"--admin={node.admin}"], check=True)

    began = time.monotonic()
    with serve(binary, folder) as node:
        print(f"the restart takes {time.monotonic() - began:.1f} s")
        print(f"{node.resident_megabytes() - empty:.0f} MB more are resident than in an empty node")
        for customer in [0, customers // 2, customers - 1]:
            statement = node.post("show", balance_of(customer))
            if statement["balance"] != AMOUNT * len(EXPIRIES):
                sys.exit(f"the restart has changed a balance: {statement}")


def main() -> None:
    count = sys.argv[2] if len(sys.argv) == 3 else str(CUSTOMERS)
    if len(sys.argv) not in (2, 3) or not count.isdecimal() or int(count) == 0:
        sys.exit(__doc__)
    binary = str(Path(sys.argv[1]).resolve())
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "policy.toml").write_text(POLICY)
        print_prediction(binary, folder, int(count))
        measure(binary, folder, int(count))


if __name__ == "__main__":
    main()
