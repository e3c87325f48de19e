"""Starts servers on loopback, talks to them, and ends them when the check ends."""
import atexit
import hashlib
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
from functools import partial
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2] / "tests/support"))
import harness
from harness import free_port, is_listening
from hashes import NPM, TABLE, scripts_in

BINARY = Path(sys.argv[1]).resolve()
HERE = Path(__file__).resolve().parent
HOME = Path(os.environ["REDIS_PACKAGES"])
TRAEFIK = HOME / "py/bin/traefik"
TEMP = Path(tempfile.mkdtemp())
atexit.register(shutil.rmtree, TEMP, ignore_errors=True)
signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))

until = partial(harness.until, despite=(OSError, subprocess.CalledProcessError), seconds=120, pause_max=0.05)


def spawn(*command, **options):
    process = subprocess.Popen(map(str, command), **{"stdout": subprocess.DEVNULL, "cwd": TEMP, **options})
    atexit.register(harness.kill, process)
    return process


def tollkeeper(*words):
    return subprocess.run([BINARY, *map(str, words)], check=True, capture_output=True, text=True).stdout


class Server:
    """Call it to send a command. Replies keep their types: `:1`, `$1`, `+OK`, `-ERR …`, or a list."""

    def start(self, **options):
        self.process, self.file = spawn(*self.command, stderr=subprocess.DEVNULL, **options), None

    def stop(self, how=signal.SIGKILL):
        self.process.send_signal(how)
        self.process.wait()

    def __call__(self, *words):
        if not self.file:
            connect = lambda: socket.create_connection(("127.0.0.1", self.port), 60)
            self.file = until(self.command, connect).makefile("rwb")
        words = [word if isinstance(word, bytes) else str(word).encode() for word in words]
        self.file.write(b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(of), of) for of in words))
        self.file.flush()
        return self.read()

    def read(self):
        line = self.file.readline().decode()[:-2]
        if line[0] in "*%":
            return [self.read() for _ in range(int(line[1:]) * (1 + (line[0] == "%")))]
        if line == "$-1":
            return None
        return "$" + self.file.read(int(line[1:]) + 2)[:-2].decode() if line[0] == "$" else line


class Redis(Server):
    def __init__(self, *more, port=None, program="redis-server", **options):
        self.port = port or free_port()
        config = Path(tempfile.mkdtemp(dir=TEMP), "redis.conf")
        config.write_text(f'port {self.port}\nbind 127.0.0.1\nsave ""\ndir {config.parent}\n')
        self.command = [program, config, *more]
        self.start(**options)
        self("PING")


class Tollkeeper(Server):
    def __init__(self, *more, port=None, **options):
        self.port, self.admin = port or free_port(), f"127.0.0.1:{free_port()}"
        self.binary = f"127.0.0.1:{free_port()}"
        self.command = [BINARY, "serve", "--listen", self.binary, "--admin", self.admin, "--workers", 1,
                        "--resp", f"127.0.0.1:{self.port}", *more]
        self.start(**options)
        if "--cluster" not in more:
            self("PING")

    def ask(self, *words):
        return tollkeeper(*words, "--admin", self.admin)


def cluster(*more):
    nodes, members = [], []
    for number in 1, 2, 3:
        peer, data = f"127.0.0.1:{free_port()}", tempfile.mkdtemp(dir=TEMP)
        nodes.append(Tollkeeper("--cluster", "test", "--node-id", number, "--peer-listen", peer, "--data", data, *more))
        nodes[-1].data = data
        members += ["--member", f"{number}={peer}"]
    until("a cluster", lambda: nodes[0].ask("cluster", "init", *members))
    until("all nodes", lambda: all(len(of("CLUSTER", "SLOTS")[0]) == 5 and not of("GET", "k") for of in nodes))
    return nodes


def early_cluster(*more):
    """A cluster with early replies, the leader first."""
    nodes = cluster("--redis-reply", "early", *more)
    port = nodes[0]("SENTINEL", "GET-MASTER-ADDR-BY-NAME", "tollkeeper")[1]
    return sorted(nodes, key=lambda node: f"${node.port}" != port)


def scripts():
    """The known scripts that are installed, or that hashes.py has saved: their rows and texts."""
    files = [*HOME.glob("scripts/*"), *HOME.glob("py/lib/*/*/limits/**/*.lua"), *HOME.glob("py/bin/traefik")]
    files += [file for package in NPM for file in HOME.glob(f"node_modules/{package}/*/*js")]
    texts = {hashlib.sha1(of).hexdigest(): of for file in files for of in scripts_in(str(file), file.read_bytes())}
    rows = {line[:40]: line.split() for line in TABLE.read_text().splitlines() if line[0] != "#" and " - " not in line}
    if missing := rows.keys() - texts.keys():
        print(f"SKIPPED {len(missing)} of {len(rows)} scripts: hashes.py has not saved them")
    return [(*row, texts[sha]) for sha, row in rows.items() if sha in texts]
