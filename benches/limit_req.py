#!/usr/bin/env python3
"""Gives nginx's `limit_req` and the cookbook's translation of it the same arrivals.

    python3 benches/limit_req.py target/release/tollkeeper [SEED]

It needs `nginx` on the PATH. Tollkeeper is asked by forward-auth, and holds its answers. The script
exits 1 unless the same requests pass, with delays that differ by at most 20 ms. No request arrives
within 25 ms of the moment at which its decision changes, since the two get it a moment apart.
"""

import asyncio
import random
import re
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path

RATE = 5
REQUESTS = 80
TOLERANCE = 0.020
# The burst in nginx's terms, its `limit_req`, and our limit.
CASES = {
    "plain": (0, "", 'bucket = "5/s burst 1"'),
    "burst": (10, "burst=10", 'bucket = "5/s burst 1", delay = "2s"'),
    "nodelay": (10, "burst=10 nodelay", 'bucket = "5/s burst 11"'),
    "delay": (10, "burst=10 delay=4", 'bucket = "5/s burst 5", delay = "1200ms"'),
}


def arrivals(burst: int, seed: int) -> list[float]:
    """Bursts and pauses, in seconds."""
    choose, now, empty_at = random.Random(seed), 0.0, 0.0
    times: list[float] = []
    while len(times) < REQUESTS:
        now += choose.choices([0.015, 0.06, 0.3, 1.5], [24, 8, 4, 1])[0]
        excess = empty_at - now - burst / RATE
        if abs(excess) > 0.025:
            times.append(now)
            if excess < 0:
                empty_at = max(empty_at, now) + 1 / RATE
    return times


async def ask(port: int, head: str, at: float) -> tuple[bool, float]:
    """Whether the request passed, and how long its answer took."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    await asyncio.sleep(at - time.monotonic())
    sent_at = time.monotonic()
    writer.write(f"{head}\r\nhost: localhost\r\n\r\n".encode())
    status = (await reader.readline()).split()[1]
    writer.close()
    if status not in (b"200", b"429"):
        raise RuntimeError(f"the status is {status!r}")
    return status == b"200", time.monotonic() - sent_at


async def compare(name: str, nginx: int, ours: int, seed: int) -> bool:
    async def both(at: float) -> tuple[tuple[bool, float], tuple[bool, float]]:
        await asyncio.sleep(at - 0.2 - time.monotonic())
        forwarded = "x-forwarded-method: GET\r\nx-forwarded-uri: /\r\nx-forwarded-for: 192.0.2.1"
        return await asyncio.gather(
            ask(nginx, f"GET /{name} HTTP/1.1", at), ask(ours, f"GET /v1/authorize/{name} HTTP/1.1\r\n{forwarded}", at)
        )

    start = time.monotonic() + 0.5
    pairs = await asyncio.gather(*(both(start + at) for at in arrivals(CASES[name][0], seed)))
    equal = sum(theirs[0] == our[0] for theirs, our in pairs)
    passed = sum(theirs[0] for theirs, _ in pairs)
    longest = max(theirs[1] for theirs, _ in pairs)
    apart = max(abs(theirs[1] - our[1]) for theirs, our in pairs)
    print(f"| `{CASES[name][1] or 'no burst'}` | {equal} of {len(pairs)} | {passed} | {longest * 1e3:.0f} | {apart * 1e3:.1f} |")
    return equal == len(pairs) and apart <= TOLERANCE


def main(binary: str, seed: int, directory: Path) -> bool:
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    zones = "".join(f"limit_req_zone $binary_remote_addr zone={name}:1m rate={RATE}r/s;" for name in CASES)
    places = "".join(f"location /{name} {{ limit_req zone={name} {of[1]}; empty_gif; }}" for name, of in CASES.items())
    paths = "".join(f"{kind}_temp_path {directory};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    (directory / "nginx.conf").write_text(
        f"daemon off; master_process off; pid {directory}/pid; events {{}} http {{ access_log off; {paths} {zones}"
        f"limit_req_status 429; server {{ listen 127.0.0.1:{port}; {places} }} }}"
    )
    limits = "".join(f'[api.{name}.limit]\nl = {{ per = ["ip"], {of[2]} }}\n' for name, of in CASES.items())
    (directory / "policy.toml").write_text(f"schema = 1\n{limits}")
    serve = [binary, "serve", "--policy", f"{directory}/policy.toml", "--http-trusted", "127.0.0.1", "--http-hold", "5s"]
    serve += [word for flag in ("--listen", "--admin", "--http") for word in (flag, "127.0.0.1:0")]
    with (
        subprocess.Popen(["nginx", "-c", f"{directory}/nginx.conf", "-e", f"{directory}/error.log"]) as nginx,
        subprocess.Popen(serve, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True) as server,
    ):
        try:
            ready = re.search(r"http 127\.0\.0\.1:(\d+)", server.stdout.readline() if server.stdout else "")
            if not ready:
                raise RuntimeError("the server did not start")
            print("| `limit_req` | equal decisions | passed | longest delay, ms | most apart, ms |\n|" + " --- |" * 5)
            results = [asyncio.run(compare(name, port, int(ready[1]), seed)) for name in CASES]
            return all(results)
        finally:
            nginx.terminate()
            server.terminate()


if __name__ == "__main__":
    if len(sys.argv) not in (2, 3):
        sys.exit(__doc__)
    with tempfile.TemporaryDirectory() as temporary:
        sys.exit(0 if main(sys.argv[1], int(sys.argv[2]) if sys.argv[2:] else 1, Path(temporary)) else 1)
