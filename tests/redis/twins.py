"""redis-server and Tollkeeper on a clock that only the test moves, and connections that compare them."""
import mmap
import os
import socket
import subprocess
import sys
from collections import deque
from collections.abc import Sequence
from typing import Any

from servers import HERE, TEMP, Redis, Server

subprocess.run(["cc", "-shared", "-fPIC", "-o", TEMP / "clock.so", HERE / "clock.c"], check=True)
with open(TEMP / "clock", "w+b") as file:
    file.truncate(8)
    clock = memoryview(mmap.mmap(file.fileno(), 8)).cast("q")
clock[0] = 1_800_000_000 * 10**6
os.environ.update(LD_PRELOAD=str(TEMP / "clock.so"), TEST_CLOCK=str(TEMP / "clock"))

# With $FAULTS, a run goes on until so many replies have differed. Each is shown with the $HISTORY commands before it.
FAULTS_MAX = int(os.environ.get("FAULTS", "1"))
faults: list[str] = []
latest: deque[str] = deque(maxlen=int(os.environ.get("HISTORY", "0")))


def reference(program: str = "redis-server") -> Redis:
    """A Redis that removes no expired key at a time of its own choice."""
    redis = Redis("--enable-debug-command", "local", program=program)
    redis("DEBUG", "SET-ACTIVE-EXPIRE", 0)
    return redis


class Connection:
    """Call it to send a command. A reply is bytes that begin with its type, or a list that does."""

    def __init__(self, server: Server, version: int) -> None:
        self.file = socket.create_connection(("127.0.0.1", server.port), 60).makefile("rwb")
        self("HELLO", version)

    def __call__(self, *words: object) -> Any:
        self.send(words)
        return self.read()

    def send(self, *commands: Sequence[object]) -> None:
        for words in commands:
            texts = [word if isinstance(word, bytes) else str(word).encode() for word in words]
            self.file.write(b"*%d\r\n" % len(texts) + b"".join(b"$%d\r\n%s\r\n" % (len(of), of) for of in texts))
        self.file.flush()

    def read(self) -> Any:
        line = self.file.readline()[:-2]
        kind, rest = line[:1], line[1:]
        if not line:
            sys.exit("the server has closed the connection")
        if kind == b"-":
            # Our errors are UTF-8, and keep the blanks for a line break at their end.
            return line.decode(errors="replace").rstrip(" ").encode()
        if kind in b"*~%" and rest != b"-1":
            return [kind, *(self.read() for _ in range(int(rest) * (1 + (kind == b"%"))))]
        return kind + self.file.read(int(rest) + 2)[:-2] if kind in b"$=" and rest != b"-1" else line


def compare(words: Sequence[object], expected: object, found: object) -> None:
    if expected != found:
        faults.append("\n".join([*latest, str(words), f"  Redis:      {expected}", f"  Tollkeeper: {found}"]))
        if len(faults) >= FAULTS_MAX:
            finish()
    if latest.maxlen:
        latest.append(f"{words} {found}")


def finish() -> None:
    if faults:
        sys.exit("\n".join(faults))
