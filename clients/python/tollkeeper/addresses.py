"""Reads the address of a server. No I/O."""

import os
import re

# The longest path of a Unix socket that Linux takes.
SOCKET_PATH_BYTES_MAX = 107

# A host with its port, or the path of a Unix socket.
Address = tuple[str, int] | str

_UNIX = re.compile(r"unix:(?://)?(/[^/\0][^\0]*)")


def parse_address(server: str) -> Address:
    """`unix:7440` is a host with its port."""
    if match := _UNIX.fullmatch(server):
        path = match[1]
        if (length := len(os.fsencode(path))) > SOCKET_PATH_BYTES_MAX:
            raise ValueError(f"the path of a socket may have {SOCKET_PATH_BYTES_MAX} bytes, but `{path}` has {length}")
        return path
    host, _, port = server.rpartition(":")
    if not host or not port.isdecimal() or server.startswith("unix:/"):
        raise ValueError(f"a server must be `host:port` or `unix:/path`, but is `{server}`")
    return host.strip("[]"), int(port)
