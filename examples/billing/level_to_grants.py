#!/usr/bin/env python3
"""Usage: level_to_grants.py API LEVEL PREPAID CUSTOMERS.csv

Prints one grant on the limit PREPAID per customer, with the units bought and used on the limit LEVEL.
Changes nothing, and prints either all grants or none.
See upgrade-notes/0.4.0.md#credits-as-a-level.
"""

import csv
import hashlib
import json
import subprocess
import sys
from typing import Any


def read_level(api: str, level: str, customer: dict[str, str]) -> Any:
    """Returns the customer's `tollkeeper usage` entry. Exits if it cannot be converted to a grant."""
    if any(value.startswith("@") for value in customer.values()):
        sys.exit(f"{customer}: on the command line, @ names a file; write this grant by hand")
    attributes = [f"{name}={value}" for name, value in customer.items() if value]
    usage = subprocess.run(["tollkeeper", "usage", api, *attributes, "--json"], stdout=subprocess.PIPE, check=False)
    if not usage.stdout:
        sys.exit(f"{customer}: cannot read the usage")

    line = next((line for line in json.loads(usage.stdout)["limits"] if line["limit"] == level), None)
    if not line or line["kind"] != "level" or line["of"] is None or line["used"] is None:
        sys.exit(f"{customer}: no level `{level}` with a quota applies")
    if line["overridden"] in ("block", "unlimited") or line["mode"] != "enforce":
        sys.exit(f"{customer}: an override hides the purchased amount; set that amount again")
    if line["reserved"]:
        sys.exit(f"{customer}: a reservation is open; wait until it has ended")
    if line["used"] and not line["of"]:
        sys.exit(f"{customer}: {line['used']} units are used, but none were bought; invoice and reset them")
    return line


def main() -> None:
    if len(sys.argv) != 5:
        sys.exit(__doc__)
    api, level, prepaid, path = sys.argv[1:]
    with open(path, encoding="utf-8-sig", newline="") as file:
        lines = [read_level(api, level, customer) for customer in csv.DictReader(file, restval="")]

    for line in lines:
        # Statements show the id, and a key may be a secret.
        digest = hashlib.sha256(json.dumps(line["key"], sort_keys=True).encode()).hexdigest()
        grant = {"limit": f"{api}.{prepaid}", "key": line["key"], "id": f"{level}-{digest[:24]}"}
        if line["of"]:
            print(json.dumps({**grant, "amount": line["of"], "used": line["used"]}))


if __name__ == "__main__":
    main()
