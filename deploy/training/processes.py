"""Runs the binary for PGO training, and verifies that each of its processes writes a profile."""

import http.client
import os
import socket
import ssl
import subprocess
import sys
from collections.abc import Callable
from contextlib import closing
from functools import cache
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2] / "tests/support"))
import harness
from protocols import TrainingError, expect

WAIT_SECONDS_MAX = 60
HOST = harness.LOOPBACK
CLIENT_PORTS = ["listen", "resp", "http", "rls"]


@cache
def tls_context() -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations("client/ca.crt")
    context.load_cert_chain("client/tls.crt", "client/tls.key")
    return context


def retry(attempt: Callable[[], object]) -> None:
    try:
        harness.retry("a step of the training", attempt, (OSError, TrainingError), WAIT_SECONDS_MAX)
    except harness.WaitError as error:
        raise TrainingError(error) from error


class Program:
    def __init__(self, binary: Path, profiles: Path | None) -> None:
        self.binary = binary
        self.profiles = profiles

    def environment(self, name: str) -> dict[str, str]:
        """With `%m`, the processes of one name add their counts to one file."""
        return harness.clean_environment() | {"LLVM_PROFILE_FILE": f"{self.profiles or Path.cwd()}/{name}.%m.profraw"}

    def expect_profile(self, name: str) -> None:
        """A process writes its profile only on a normal exit. An mtime of 0 marks the profiles of earlier processes."""
        if self.profiles:
            files = [file for file in self.profiles.glob(f"{name}.*") if file.stat().st_size and file.stat().st_mtime]
            expect(files, f"a profile of {name} in {self.profiles}", "none; is the program instrumented?")
            os.utime(files[0], (0, 0))

    def run(self, words: str) -> str:
        command = [str(self.binary), *words.split()]
        environment = self.environment("commands")
        done = subprocess.run(command, env=environment, capture_output=True, timeout=WAIT_SECONDS_MAX, check=False)
        expect(done.returncode == 0, f"`{words}` to succeed", (done.stdout + done.stderr).decode())
        self.expect_profile("commands")
        return done.stdout.decode()


class Node:
    """A server with each client port on TCP and on a Unix socket. Its files are in the current directory."""

    process: subprocess.Popen[bytes]

    def __init__(self, program: Program, name: str) -> None:
        self.program = program
        self.name = name
        self.ports = {port: harness.free_port() for port in [*CLIENT_PORTS, "admin", "peer-listen"]}

    def address(self, port: str, transport: str = "tcp") -> str:
        return f"unix:{Path.cwd()}/{self.name}.{port}" if transport == "unix" else f"{HOST}:{self.ports[port]}"

    def start(self, flags: str) -> None:
        command = [str(self.program.binary), "serve", f"--data={self.name}", f"--admin={self.address('admin')}"]
        command += [f"--{port}={self.address(port)},{self.address(port, 'unix')}" for port in CLIENT_PORTS]
        # Threads update the profile counters without locks, so many workers would lose many increments.
        command += ["--workers=2", f"--http-trusted={HOST}", "--http-headers=team=X-Team", *flags.split()]
        self.process = harness.spawn(command, Path(f"{self.name}.log"), env=self.program.environment(self.name))

    def get(self, path: str) -> str:
        with closing(http.client.HTTPConnection(HOST, self.ports["admin"], timeout=WAIT_SECONDS_MAX)) as connection:
            connection.request("GET", path)
            response = connection.getresponse()
            page = response.read().decode()
        expect(response.status == 200, f"200 for {path}", page)
        return page

    def await_port(self, port: str, transport: str) -> None:
        retry(lambda: self.connect(port, transport).close())

    def await_ready(self) -> None:
        for port in CLIENT_PORTS:
            self.await_port(port, "unix")
        retry(lambda: self.get("/readyz"))

    def connect(self, port: str, transport: str) -> socket.socket:
        if self.process.poll() is not None:
            raise subprocess.CalledProcessError(self.process.returncode, self.name)
        if transport == "unix":
            stream = socket.socket(socket.AF_UNIX)
            stream.connect(f"{self.name}.{port}")
            stream.settimeout(WAIT_SECONDS_MAX)
            return stream
        stream = socket.create_connection((HOST, self.ports[port]), WAIT_SECONDS_MAX)
        stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return tls_context().wrap_socket(stream, server_hostname=HOST) if transport == "tls" else stream

    def await_exit(self) -> None:
        code = self.process.wait(WAIT_SECONDS_MAX)
        expect(code == 0, f"{self.name} to exit with 0", code)
        self.program.expect_profile(self.name)
