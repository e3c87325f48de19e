"""The resident memory of a server with a million keys of 20 bytes, each with an expiry, beside Redis.

Each figure comes from a new server that saves nothing. *Growth* leaves out what the empty server takes. $KEYS is
the number of keys.
"""
import os
import re
import socket
from pathlib import Path

from servers import Redis, Server, Tollkeeper

KEYS = int(os.environ.get("KEYS", "1000000"))
BATCH = 1000
KEY = "rate:user:0000000000"
KINDS = {
    "counters": [f"INCR {KEY}", f"EXPIRE {KEY} 3600"],
    "strings of 40 bytes": [f"SET {KEY} {'v' * 40} EX 3600"],
    "hashes of 2 fields": [f"HSET {KEY} tokens 98.500000000000014 at 1798234971.9512341", f"EXPIRE {KEY} 3600"],
    "sorted sets of 3 members": [f"ZADD {KEY} " + " ".join(f"179823497195{n} 179823497195{n}:a1b2" for n in range(3)),
                                 f"EXPIRE {KEY} 3600"],
}


def resident(server: Server) -> float:
    return int(re.findall(r"VmRSS:\s*(\d+)", Path(f"/proc/{server.process.pid}/status").read_text())[0]) * 1024 / 1e6


def encode(command: str) -> str:
    words = command.split()
    return f"*{len(words)}\r\n" + "".join(f"${len(word)}\r\n{word}\r\n" for word in words)


def megabytes(server: Server, commands: list[str]) -> tuple[float, float]:
    """The whole memory, and its growth."""
    empty, template = resident(server), "".join(map(encode, commands)).replace(KEY, KEY[:10] + "{0:010}")
    with socket.create_connection(("127.0.0.1", server.port), 60) as connection, connection.makefile("rb") as replies:
        for first in range(0, KEYS, BATCH):
            numbers = range(first, min(first + BATCH, KEYS))
            connection.sendall("".join(map(template.format, numbers)).encode())
            for _ in range(len(numbers) * len(commands)):
                assert (reply := replies.readline()).startswith((b":", b"+")), reply
    assert server("DBSIZE") == f":{KEYS}"
    if isinstance(server, Redis):
        # Its allocator would give freed pages back only after some seconds.
        server("MEMORY", "PURGE")
    full = resident(server)
    server.stop()
    return full, full - empty


print(f"| MB for {KEYS:,} | Redis | Tollkeeper | ratio | ratio of growth |\n" + "| --- " * 5 + "|")
for kind, commands in KINDS.items():
    theirs, ours = megabytes(Redis(), commands), megabytes(Tollkeeper("--resp-max-bytes", "2GB"), commands)
    print(f"| {kind} | {theirs[0]:.0f} | {ours[0]:.0f} | {ours[0] / theirs[0]:.2f} | {ours[1] / theirs[1]:.2f} |")
