"""Starts servers, finds ports and waits, for the Python scripts in tests, benches, deploy and clients.

A script adds this directory to `sys.path`. The package build uses this module too, so it needs only the standard library.
"""

import asyncio
import os
import random
import socket
import subprocess
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

type Errors = type[Exception] | tuple[type[Exception], ...]
type Process = subprocess.Popen[bytes]

LOOPBACK = "127.0.0.1"
WAIT_SECONDS = 60
PAUSE_SECONDS_MIN, PAUSE_SECONDS_MAX = 0.002, 0.1
LOG_TAIL_CHARACTERS = 4000
# Above the ports of tests/transcript and crates/testkit, and below the ephemeral range.
_UNUSED_PORTS = iter(random.sample(range(30_000, 32_768), 2768))


class WaitError(AssertionError):
    """The time ran out, or the awaited process exited."""


def free_port() -> int:
    """Returns a port that no other call returns, and that no outgoing connection can take."""
    for port in _UNUSED_PORTS:
        with suppress(OSError), socket.create_server((LOOPBACK, port)):
            return port
    raise OSError(f"there is no free port on {LOOPBACK}")


class Port:
    """A port that stays bound while this object lives, so that concurrent processes never get the same one.

    The port refuses connections until a server listens on it with SO_REUSEADDR.
    """

    def __init__(self, host: str = LOOPBACK) -> None:
        self.host = host
        self.socket = socket.socket()
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        self.socket.bind((host, 0))
        self.number: int = self.socket.getsockname()[1]

    def __str__(self) -> str:
        return f"{self.host}:{self.number}"


def is_listening(port: int, host: str = LOOPBACK) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex((host, port)) == 0


def until[T](
    what: object,
    look: Callable[[], T],
    despite: Errors = (),
    seconds: float = WAIT_SECONDS,
    pause_max: float = PAUSE_SECONDS_MAX,
) -> T:
    """Calls `look` until it returns a true value, and returns that value. An error in `despite` counts as false."""
    pauses = _pauses(seconds, pause_max)
    while True:
        error = None
        try:
            if found := look():
                return found
        except despite as caught:
            error = caught
        if (pause := next(pauses, None)) is None:
            raise WaitError(f"timed out after {seconds} s: {what}" + (f": {error}" if error else "")) from error
        time.sleep(pause)


def retry(what: object, attempt: Callable[[], object], despite: Errors, seconds: float = WAIT_SECONDS) -> None:
    """Calls `attempt` until it raises no error in `despite`."""
    until(what, lambda: [attempt()], despite, seconds)


async def until_async(what: object, look: Callable[[], Awaitable[object]], seconds: float = WAIT_SECONDS) -> None:
    """Awaits `look` until it returns a true value."""
    pauses = _pauses(seconds, PAUSE_SECONDS_MAX)
    while not await look():
        if (pause := next(pauses, None)) is None:
            raise WaitError(f"timed out after {seconds} s: {what}")
        await asyncio.sleep(pause)


def _pauses(seconds: float, pause_max: float) -> Iterator[float]:
    """Yields growing pauses, until `seconds` have passed since the first one."""
    deadline, pause = time.monotonic() + seconds, PAUSE_SECONDS_MIN
    while time.monotonic() < deadline:
        yield pause
        pause = min(pause * 1.5, pause_max)


def clean_environment(*prefixes: str) -> dict[str, str]:
    """Returns the environment without Tollkeeper's settings, and without the variables that have these prefixes."""
    return {name: value for name, value in os.environ.items() if not name.startswith(("TOLLKEEPER_", *prefixes))}


def spawn(command: Iterable[object], log: Path, **options: Any) -> Process:
    """Starts a process that appends its output to `log`. The options are those of `Popen`."""
    with log.open("ab") as file:
        return subprocess.Popen([str(word) for word in command], **{"stdout": file, "stderr": file, **options})


def kill(process: Process) -> None:
    process.kill()
    process.wait()


def log_tail(log: Path) -> str:
    return log.read_text(errors="replace")[-LOG_TAIL_CHARACTERS:]


def until_ready(
    process: Process, log: Path, is_ready: Callable[[], object], despite: Errors = OSError, **timing: float
) -> None:
    """Waits like `until`, but fails as soon as the process exits. The error ends with the process's log."""
    try:
        until(f"{process.args!r} is ready", lambda: process.poll() is not None or is_ready(), despite, **timing)
    except WaitError as error:
        raise WaitError(f"{error}\n{log_tail(log)}") from error.__cause__
    if process.returncode is not None:
        raise WaitError(f"{process.args!r} exited with {process.returncode}\n{log_tail(log)}")


def start_server(
    stack: ExitStack,
    command: Iterable[object],
    log: Path,
    is_ready: Callable[[], object],
    despite: Errors = OSError,
    seconds: float = WAIT_SECONDS,
    **options: Any,
) -> Process:
    """Spawns a process that is killed when `stack` closes, and waits until the process is ready."""
    process = spawn(command, log, **options)
    stack.callback(kill, process)
    until_ready(process, log, is_ready, despite, seconds=seconds)
    return process
