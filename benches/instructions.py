#!/usr/bin/env python3
"""Usage: instructions.py BINARY...

Prints the user instructions that a check of one limit costs each binary, plain and over TLS. It
needs valgrind. Callgrind counts a short run and a long one, and the difference leaves out the start
and the new counters. The first binary is the client of all.
"""

import re
import subprocess
import sys
import tempfile
from pathlib import Path

SHORT, LONG = 100_000, 500_000


def count(server: str, client: str, folder: str, checks: int, tls: bool) -> int:
    """The instructions of a server that answers so many checks."""
    out = Path(folder, "callgrind.out")
    serve = ["valgrind", "--tool=callgrind", "--quiet", f"--callgrind-out-file={out}", server]
    serve += ["serve", "--workers=1", "--listen=127.0.0.1:0", "--admin=127.0.0.1:0"]
    serve += ["--policy=policy.toml", *(["--tls=node"] if tls else [])]
    with subprocess.Popen(
        serve, cwd=folder, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True
    ) as process:
        try:
            ready = re.search(r" binary (\S+)", process.stdout.readline() if process.stdout else "")
            if not ready:
                sys.exit(f"{server} did not start")
            bench = [client, "bench", f"--server={ready[1]}", f"--requests={checks}", "--api=shop"]
            bench += ["--keys=1000", "--connections=4", "--in-flight=128"]
            bench += ["--tls=client"] if tls else []
            subprocess.run(bench, cwd=folder, check=True, stdout=subprocess.DEVNULL)
        finally:
            process.terminate()
    return int(re.findall(r"^(?:totals|summary): (\d+)", out.read_text(), re.MULTILINE)[0])


def main() -> None:
    binaries = [str(Path(name).resolve()) for name in sys.argv[1:]] or sys.exit(__doc__)
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "policy.toml").write_text(
            'schema = 1\n[api.shop]\nclass.read = ["GET *"]\n'
            'limit.read = { on = "read", per = ["team"], bucket = "1/s burst 100000" }\n'
        )
        for arguments in ["ca", "node 127.0.0.1", "client client"]:
            cert = [binaries[0], "cert", *arguments.split()]
            subprocess.run(cert, cwd=folder, check=True, stdout=subprocess.DEVNULL)
        for binary in binaries:
            for tls in (False, True):
                short, long = (count(binary, binaries[0], folder, n, tls) for n in (SHORT, LONG))
                print(f"{'TLS' if tls else 'plain':5} {(long - short) / (LONG - SHORT):6.0f} {binary}")


if __name__ == "__main__":
    main()
