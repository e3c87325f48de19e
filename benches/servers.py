"""Starts, asks and ends the servers of the benches in Python."""

import http.client
import json
import os
import re
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

sys.path.append(str(Path(__file__).resolve().parents[1] / "tests/support"))
import harness

LOOPBACK = harness.LOOPBACK
PATIENCE_SECONDS = 120
# Some benchmarks measure the duration of a wait.
POLL_SECONDS = 0.02


def require(condition: bool, what: object) -> None:
    if not condition:
        sys.exit(f"{Path(sys.argv[0]).name}: {what}")


def until(what: str, look: Callable[[], object]) -> None:
    harness.until(what, look, seconds=PATIENCE_SECONDS, pause_max=POLL_SECONDS)


def resp(command: str) -> bytes:
    words = command.split()
    return (f"*{len(words)}\r\n" + "".join(f"${len(word)}\r\n{word}\r\n" for word in words)).encode()


def read_until_pong(connection: socket.socket) -> bytes:
    replies = b""
    while not replies.endswith(b"+PONG\r\n"):
        more = connection.recv(1 << 20)
        require(bool(more), "a server has closed a connection")
        replies += more
    return replies


class Ports(dict[str, int]):
    """A free port for each name. It stays bound, so that no outgoing connection takes it."""

    def __init__(self) -> None:
        super().__init__()
        self.bound: list[harness.Port] = []

    def __missing__(self, name: str) -> int:
        self.bound.append(harness.Port())
        return self.setdefault(name, self.bound[-1].number)


class Node:
    """One server, with the file `policy.toml` of its directory. A change of its fields counts from its next start."""

    process: subprocess.Popen[bytes]

    def __init__(self, binary: str, directory: Path, number: int, *, in_cluster: bool) -> None:
        self.binary = os.path.abspath(binary)
        self.directory = directory
        self.number = number
        self.host = LOOPBACK
        self.ports = Ports()
        # The flags of `serve` that get a port.
        self.listeners = ["listen", "admin"]
        self.flags: list[str] = []
        # Without the file, the server uses its built-in policy.
        self.has_policy = True
        # The data directory is named after the node's number.
        self.has_data = in_cluster
        # A command that runs the server, such as valgrind.
        self.wrapper: list[str] = []
        self.variables: dict[str, str] = {}

        if in_cluster:
            self.listeners.append("peer-listen")
            self.flags += ["--cluster=bench", f"--node-id={number}"]

    @property
    def log(self) -> Path:
        return self.directory / f"log-{self.number}"

    def address(self, listener: str) -> str:
        return f"{self.host}:{self.ports[listener]}"

    def member(self) -> str:
        return f"{self.number}={self.address('peer-listen')}"

    def start(self) -> None:
        command = [*self.wrapper, self.binary, "serve", *self.flags]
        command += [f"--{listener}={self.address(listener)}" for listener in self.listeners]
        if self.has_policy:
            command.append("--policy=policy.toml")
        if self.has_data:
            command.append(f"--data={self.number}")

        environment = harness.clean_environment() | self.variables
        self.process = harness.spawn(command, self.log, cwd=self.directory, env=environment)

    def stop(self) -> None:
        self.process.terminate()
        require(self.process.wait() == 0, f"node {self.number} has not stopped cleanly:\n{self.log_tail()}")

    def kill(self) -> None:
        if hasattr(self, "process"):
            harness.kill(self.process)

    def restart(self) -> float:
        """Returns the seconds from the new start until the node is ready."""
        self.stop()
        began = time.monotonic()
        self.start()
        self.wait_for("/readyz")
        return time.monotonic() - began

    def wait_for(self, path: str) -> None:
        errors = OSError, http.client.HTTPException
        timing = {"seconds": PATIENCE_SECONDS, "pause_max": POLL_SECONDS}
        harness.until_ready(self.process, self.log, lambda: self.get(path) is not None, errors, **timing)

    def log_tail(self) -> str:
        return harness.log_tail(self.log)

    def run(self, command: str, *more: str) -> bytes:
        environment = {"TOLLKEEPER_ADMIN": self.address("admin"), "TOLLKEEPER_SERVER": self.address("listen")}
        words = [self.binary, *command.split(), *more]
        done = subprocess.run(words, cwd=self.directory, env=environment, capture_output=True, check=False)
        require(done.returncode == 0, f"`{command}` failed: {done.stderr.decode()}")
        return done.stdout

    def json(self, command: str) -> Any:
        return json.loads(self.run(command, "--json"))

    def connect_http(self) -> closing[http.client.HTTPConnection]:
        return closing(http.client.HTTPConnection(self.address("admin"), timeout=PATIENCE_SECONDS))

    def get(self, path: str, body: object = None) -> bytes:
        """Asks the admin port. With a body, the method is POST."""
        with self.connect_http() as connection:
            if body is None:
                connection.request("GET", path)
            else:
                connection.request("POST", path, json.dumps(body), {"content-type": "application/json"})
            answer = connection.getresponse()
            if answer.status != http.client.OK:
                raise OSError(f"{path} answers {answer.status}: {answer.read()!r}")
            return answer.read()

    def connect_resp(self) -> socket.socket:
        return socket.create_connection((self.host, self.ports["resp"]), PATIENCE_SECONDS)

    def redis(self, command: str) -> bytes:
        with self.connect_resp() as connection:
            connection.sendall(resp(command) + resp("PING"))
            reply = read_until_pong(connection)
        require(not reply.startswith(b"-"), f"{command}: {reply!r}")
        return reply

    def cpu_seconds(self) -> float:
        # This is the id that clock_getcpuclockid returns on Linux. /proc counts only in steps of 10 ms.
        return time.clock_gettime(~self.process.pid << 3 | 2)

    def megabytes(self, field: str) -> float:
        """A size from /proc/PID/status, such as `VmRSS` or its peak `VmHWM`. It is 0 while the process ends."""
        status = Path(f"/proc/{self.process.pid}/status").read_text()
        kibibytes = re.search(rf"{field}:\s*(\d+)", status)
        return int(kibibytes[1]) * 1024 / 1e6 if kibibytes else 0

    def reset_peak(self) -> None:
        Path(f"/proc/{self.process.pid}/clear_refs").write_text("5")


@contextmanager
def planned(binary: str, policy: str, count: int = 1, parent: str | None = None) -> Iterator[list[Node]]:
    """A single node or those of a cluster, to be adapted and given to `start`.

    They share a temporary directory in `parent`. Nodes that the caller appends end with the others.
    """
    with tempfile.TemporaryDirectory(dir=parent) as name:
        directory = Path(name).resolve()
        (directory / "policy.toml").write_text(policy)
        nodes = [Node(binary, directory, number, in_cluster=count > 1) for number in range(1, count + 1)]
        try:
            yield nodes
        finally:
            for node in nodes:
                node.kill()


def start(nodes: Sequence[Node]) -> None:
    """Starts new nodes, makes a cluster of several, and waits until all are ready."""
    for node in nodes:
        node.start()
    for node in nodes:
        node.wait_for("/livez")

    if len(nodes) > 1:
        nodes[0].run("cluster init", *(f"--member={node.member()}" for node in nodes))
    for node in nodes:
        node.wait_for("/readyz")


def leader_of(nodes: Sequence[Node]) -> Node:
    """Returns a cluster's leader, or else the first node."""
    return next((node for node in nodes if b"\ntollkeeper_cluster_leader 1" in node.get("/metrics")), nodes[0])
