"""Server address parsing. No I/O."""

import os
import re

# The maximum length of a Unix socket path on Linux.
SOCKET_PATH_BYTES_MAX = 107

# A (host, port) pair, or the path of a Unix socket.
Address = tuple[str, int] | str

_UNIX = re.compile(r"unix:(?://)?(/[^/\0][^\0]*)")


def parse_address(server: str) -> Address:
    """Parse a server address of the form `host:port` or `unix:/path`.

    `unix:7440` means port 7440 on a host named `unix`. Raises `ValueError` if the address is malformed or the socket
    path is too long.
    """
    if match := _UNIX.fullmatch(server):
        path = match[1]
        if (length := len(os.fsencode(path))) > SOCKET_PATH_BYTES_MAX:
            raise ValueError(f"the path of a socket may have {SOCKET_PATH_BYTES_MAX} bytes, but `{path}` has {length}")
        return path
    host, _, port = server.rpartition(":")
    if not host or not port.isdecimal() or server.startswith("unix:/"):
        raise ValueError(f"a server must be `host:port` or `unix:/path`, but is `{server}`")
    return host.strip("[]"), int(port)
