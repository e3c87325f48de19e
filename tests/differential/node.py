"""Runs one server on a clock that only the test moves, standalone or as a cluster of one node."""
import http.client
import json
import mmap
import os
import re
import socket
import subprocess
import sys
import time
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2] / "tests/support"))
import harness

START_SECONDS_MAX = 60
STOP_SECONDS_MAX = 60
RESPONSE_SECONDS_MAX = 30
# A node flushes its quota shares within this time, on the real clock.
FLUSH_SECONDS_MAX = 0.1
# The admin port closes a connection after 20 s, on the real clock.
ADMIN_CONNECTION_SECONDS = 5
# 2027-01-30T22:58:30Z, shortly before the end of an hour, a day, a week and a month.
FIRST_MICROS = 1_801_349_910 * 10**6
PORTS = {"listen": 7540, "peer-listen": 7541, "admin": 7542, "http": 7543, "resp": 7544, "rls": 7545}


class NodeError(Exception):
    """The server did not start, did not stop, or did not respond."""


def build_clock(directory):
    library = Path(directory) / "clock.so"
    source = Path(__file__).resolve().parent.parent / "redis/clock.c"
    subprocess.run(["cc", "-shared", "-fPIC", "-o", library, source], check=True)
    return library


def host():
    """Each process has a loopback address of its own. A cluster stores its addresses, so the ports cannot vary."""
    return "127.{}.{}.{}".format(*(os.getpid() + (64 << 16)).to_bytes(3, "big"))


def connect(listener):
    connection = socket.create_connection((host(), PORTS[listener]), RESPONSE_SECONDS_MAX)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return connection


class HttpClient:
    def __init__(self, listener):
        self.connection = http.client.HTTPConnection(host(), PORTS[listener], timeout=RESPONSE_SECONDS_MAX)

    def request(self, method, path, headers=(), body=b""):
        self.connection.putrequest(method, path)
        for name, value in (*headers, ("Content-Length", str(len(body)))):
            self.connection.putheader(name, value.encode())
        self.connection.endheaders(body)
        response = self.connection.getresponse()
        text = response.read().decode(errors="backslashreplace")
        headers = {}
        for name, value in response.getheaders():
            headers[name] = f"{headers[name]}\n{value}" if name in headers else value
        return {"status": response.status, "headers": headers, "body": text}

    def json(self, path, body=None):
        """Sends a JSON request. The response's length is left out, because its fields are compared."""
        data = body if isinstance(body, bytes) else json.dumps(body).encode()
        response = (self.request("GET", path) if body is None
                    else self.request("POST", path, [("Content-Type", "application/json")], data))
        return parse_json(response)

    def close(self):
        self.connection.close()


class AdminClient(HttpClient):
    """Replaces its connection before the server would close it."""

    def __init__(self):
        super().__init__("admin")
        self.connected_at = time.monotonic()

    def request(self, *arguments):
        if time.monotonic() - self.connected_at > ADMIN_CONNECTION_SECONDS:
            self.close()
            self.connected_at = time.monotonic()
        return super().request(*arguments)


def parse_json(response):
    headers = {name: value for name, value in response["headers"].items() if name.lower() != "content-length"}
    try:
        return {**response, "headers": headers, "body": json.loads(response["body"])}
    except ValueError:
        return response


def is_busy(thread):
    """Returns whether a thread is running, or waiting for the CPU or the disk."""
    try:
        with open(f"{thread.path}/stat", "rb", buffering=0) as file:
            return file.read(128).rpartition(b") ")[2][:1] in (b"R", b"D")
    except (FileNotFoundError, ProcessLookupError):
        return False


class Node:
    """A running server. `directory` holds its policy, data and clock, so a copy of the directory continues from there."""

    def __init__(self, binary, directory, clock_library, is_cluster):
        self.directory = Path(directory)
        self.is_cluster = is_cluster
        self.flushed_checks = 0
        is_new = not (self.directory / "clock").exists()
        if is_new:
            (self.directory / "clock").write_bytes(FIRST_MICROS.to_bytes(8, "little"))
        with open(self.directory / "clock", "r+b") as file:
            self.micros = memoryview(mmap.mmap(file.fileno(), 8)).cast("q")

        command = [binary, "serve", "--policy", "policy.toml", "--data", "data", "--workers", "1"]
        command += ["--http-trusted", "127.0.0.0/8", "--http-headers", "X-Toll-*"]
        command += [f"--{name}={host()}:{port}" for name, port in PORTS.items() if is_cluster or name != "peer-listen"]
        command += ["--cluster", "test", "--node-id", "1"] if is_cluster else []
        environment = harness.clean_environment()
        environment.update(LD_PRELOAD=str(clock_library), TEST_CLOCK=str(self.directory / "clock"))
        (self.directory / "log").unlink(missing_ok=True)
        self.process = harness.spawn(command, self.directory / "log", cwd=directory, env=environment)
        self.admin = AdminClient()
        try:
            self.wait_until_ready(is_cluster and is_new)
        except BaseException:
            self.kill()
            raise

    def log(self):
        return (self.directory / "log").read_text(errors="replace")

    def wait_for(self, probe):
        def is_ready():
            try:
                return self.admin.request("GET", probe)["status"] == 200
            except (OSError, http.client.HTTPException):
                self.admin.close()
                return False

        try:
            harness.until_ready(self.process, self.directory / "log", is_ready, seconds=START_SECONDS_MAX, pause_max=0.01)
        except harness.WaitError as error:
            raise NodeError(f"{probe} did not succeed: {error}") from None

    def wait_until_ready(self, needs_init):
        if needs_init:
            self.wait_for("/livez")
            response = self.admin.json("/v1/cluster/init", {"members": {"1": f"{host()}:{PORTS['peer-listen']}"}})
            if response["status"] != 200:
                raise NodeError(f"the cluster was not created: {response}")
        self.wait_for("/readyz")

    def wait_until_idle(self):
        """A cluster node responds before it has moved its clock to the log entry's time. With a clock that stands
        still, the next request could see the time before the entry."""
        deadline = time.monotonic() + RESPONSE_SECONDS_MAX
        while self.is_cluster and any(is_busy(thread) for thread in os.scandir(f"/proc/{self.process.pid}/task")):
            if time.monotonic() > deadline:
                raise NodeError("the server stays busy without a request")
            time.sleep(0.0005)

    def wait_for_flush(self):
        """The units of a quota share count from their flush, so that must precede the next query or move of the clock."""
        metrics = self.admin.request("GET", "/metrics")["body"]
        checks = sum(map(int, re.findall(r"^tollkeeper_checks_from_memory_total\S* (\d+)", metrics, re.MULTILINE)))
        if checks > self.flushed_checks:
            self.flushed_checks = checks
            self.wait_until_idle()
            time.sleep(FLUSH_SECONDS_MAX)

    def begin_step(self):
        """Moves a cluster's clock past the nanoseconds that earlier log entries have added, whose number varies.
        A change of a bucket's rate would multiply that drift: 1 ns at 20/s becomes 216 µs at 8/day."""
        self.wait_until_idle()
        self.micros[0] += self.is_cluster

    def advance(self, milliseconds):
        # Each log entry adds at least 1 ns to cluster time, and a node also writes entries on its own schedule. With
        # the odd microseconds, no step is so close to the end of a window or lease that those nanoseconds matter.
        self.micros[0] += milliseconds * 1000 + 101 * self.is_cluster

    def stop(self):
        """Shuts down gracefully, which stores all counters, totals and gaps."""
        self.admin.close()
        self.process.terminate()
        try:
            if self.process.wait(STOP_SECONDS_MAX) != 0:
                raise NodeError(f"the server exited with {self.process.returncode}:\n{self.log()}")
        except subprocess.TimeoutExpired:
            raise NodeError(f"the server did not stop:\n{self.log()}") from None

    def kill(self):
        harness.kill(self.process)
