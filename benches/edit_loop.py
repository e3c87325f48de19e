#!/usr/bin/env python3
"""Usage: edit_loop.py [--first] CHECKOUT...

Prints how long each checkout takes from a one-line edit to the passing tests of the edited file.
The edit adds a line at the top, which moves all code of the file. The tests are built before, so
only the edit counts. The files get their texts back at the end.

With --first it measures `cargo test --workspace` in an empty target directory instead.
Other work on the machine distorts the wall time, and much less the CPU time.
"""

import os
import resource
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

# A crate, a file in it, and a filter for its tests. No file is compiled for the tests of a later one.
EDITS = [
    ("frontends", "http/check_request.rs", "check_request::"),
    ("cluster", "proposals.rs", "proposals::"),
    ("policy", "text/quota.rs", "text::quota::"),
    ("engine", "kinds/bucket.rs", "properties::table_equals_model_bucket"),
]


def cpu_seconds() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def cargo_test(folder: Path, *arguments: str) -> str:
    """Runs the tests of the package that the folder belongs to, and says what that took."""
    cpu, wall = cpu_seconds(), time.monotonic()
    command = ["cargo", "test", *arguments]
    ran = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)
    if ran.returncode != 0 or " ... ok" not in ran.stdout:
        sys.exit(f"{folder}: no tests passed\n{ran.stdout[-4000:]}{ran.stderr[-4000:]}")
    return f"{cpu_seconds() - cpu:7.1f} s of CPU {time.monotonic() - wall:7.1f} s"


def first_run(checkouts: list[Path]) -> None:
    for checkout in checkouts:
        with tempfile.TemporaryDirectory() as target:
            os.environ["CARGO_TARGET_DIR"] = target
            print(f"{cargo_test(checkout, '--workspace')}  {checkout}", flush=True)


def edits(checkouts: list[Path]) -> None:
    with ExitStack() as undo:
        for crate, name, tests in EDITS:
            for checkout in checkouts:
                file = checkout / "crates" / crate / "src" / name
                cargo_test(file.parent, "--lib", tests)
                text = file.read_bytes()
                undo.callback(file.write_bytes, text)
                file.write_bytes(b"// An edit.\n" + text)
                print(f"{cargo_test(file.parent, '--lib', tests)}  {file}", flush=True)


if __name__ == "__main__":
    folders = [Path(argument) for argument in sys.argv[1:] if argument != "--first"]
    if not folders or not all((folder / "Cargo.toml").is_file() for folder in folders):
        sys.exit(__doc__)
    (first_run if "--first" in sys.argv else edits)(folders)
