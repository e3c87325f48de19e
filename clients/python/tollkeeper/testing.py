"""A real Tollkeeper server for application tests. See docs/guides/testing.md in the manual for examples."""

import atexit
import http.client
import importlib
import json
import os
import re
import shutil
import subprocess
import sysconfig
import tempfile
import threading
from contextlib import closing
from datetime import timedelta
from typing import Any, Self

from .switches import TEST_SERVER

# The timeout in seconds for server startup and for admin requests.
PATIENCE = 60.0


class ServerError(Exception):
    """The test server failed to start or rejected a request."""


class Server:
    """A Tollkeeper server process for tests, usable as a context manager.

    Clients and middleware that are created while the server is running connect to it instead of their configured
    servers. `address` is the `host:port` of the binary protocol, and `admin` is that of the admin API.
    """

    def __init__(self, policy: str | os.PathLike[str]) -> None:
        """Start a server with the policy at the path `policy`. Raise `ServerError` if the server fails to start."""
        ports = ["--listen=127.0.0.1:0", "--admin=127.0.0.1:0"]
        command = [_program(), "serve", "--for-tests", f"--policy={os.fspath(policy)}", *ports]
        # Keep the developer's own settings, such as a data directory, from affecting the test server.
        environment = {name: value for name, value in os.environ.items() if not name.startswith("TOLLKEEPER_")}
        with tempfile.TemporaryFile() as log:
            self._process = subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, stderr=log)
            assert self._process.stdout
            timer = threading.Timer(PATIENCE, self._process.kill)
            timer.start()
            with self._process.stdout as output:
                ready = re.search(rb"binary (\S+) .*?admin http://(\S+)", output.readline())
            timer.cancel()
            if not ready:
                self._process.kill()
                self._process.wait()
                log.seek(0)
                raise ServerError(f"the server did not start: {log.read().decode(errors='replace')}")
        self.address: str = ready[1].decode()
        self.admin: str = ready[2].decode()
        self._outer = os.environ.get(TEST_SERVER, "")
        os.environ[TEST_SERVER] = self.address
        atexit.register(self.close)

    def reset(self) -> None:
        """Clear all counters, identities and overrides, and advance the clock to the start of the next minute."""
        self.post("/v1/test/reset", {})

    def advance(self, time: float | timedelta) -> None:
        """Advance the server's clock by a number of seconds or a timedelta."""
        seconds = time.total_seconds() if isinstance(time, timedelta) else time
        self.post("/v1/test/advance", {"by": f"{round(seconds * 1000)}ms"})

    def post(self, path: str, body: dict[str, Any]) -> Any:
        """POST `body` to an admin API path, such as `/v1/identities`, and return the decoded JSON response.

        Raises `ServerError` if the status is not 200.
        """
        with closing(http.client.HTTPConnection(self.admin, timeout=PATIENCE)) as connection:
            connection.request("POST", path, json.dumps(body), {"Content-Type": "application/json"})
            response = connection.getresponse()
            answer = json.load(response)
        if response.status != 200:
            raise ServerError(answer["error"]["message"])
        return answer

    def close(self) -> None:
        """Stop the server, and restore the previous value of `TOLLKEEPER_TEST_SERVER`."""
        atexit.unregister(self.close)
        self._process.kill()
        self._process.wait()
        if os.environ.get(TEST_SERVER) == self.address:
            os.environ[TEST_SERVER] = self._outer

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def fixture(policy: str | os.PathLike[str]) -> Any:
    """Start a server, and return an autouse pytest fixture that resets the server before each test.

    Call this function in `conftest.py`, before importing the application.
    """
    server = Server(policy)

    def reset() -> Server:
        server.reset()
        return server

    return importlib.import_module("pytest").fixture(autouse=True)(reset)


def _program() -> str:
    # Search the scripts directory too, because a virtual environment that is not activated is not on the PATH.
    path = os.pathsep.join([sysconfig.get_path("scripts"), os.environ.get("PATH", "")])
    program = os.environ.get("TOLLKEEPER_PROGRAM") or shutil.which("tollkeeper", path=path)
    if not program:
        raise ServerError("there is no program `tollkeeper`: install tollkeeper-server, or set TOLLKEEPER_PROGRAM")
    return program
