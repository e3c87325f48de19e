"""The least clients that can ask at the ports for Redis, HTTP and Envoy, for instructions.py.

Each sends `count` checks of the API `shop` over one connection, one at a time, and fails unless all are allowed.
"""

import http.client
import json
import socket
import struct
from collections.abc import Callable, Iterator

TEAMS = 100

# Types of frames in HTTP/2, and their flags.
DATA, HEADERS, SETTINGS, WINDOW_UPDATE = 0, 1, 4, 8
END_STREAM, END_HEADERS, ACK = 1, 4, 1

Client = Callable[[int, int], None]


def teams(count: int) -> Iterator[str]:
    return (f"t{number % TEAMS}" for number in range(count))


def redis(*command: str) -> Client:
    """A client that sends this command, with a team in the place of TEAM. It fails on an error."""

    def ask(port: int, count: int) -> None:
        with socket.create_connection(("127.0.0.1", port)) as connection:
            for team in teams(count):
                words = [word.replace("TEAM", team) for word in command]
                request = f"*{len(words)}\r\n" + "".join(f"${len(word)}\r\n{word}\r\n" for word in words)
                connection.sendall(request.encode())
                reply = connection.recv(65536)
                assert reply[:1] in (b"*", b":") and b"deny" not in reply, reply

    return ask


def json_check(port: int, count: int) -> None:
    connection = http.client.HTTPConnection("127.0.0.1", port)
    connection.connect()
    for team in teams(count):
        body = json.dumps({"api": "shop", "method": "GET", "path": "/", "attributes": {"team": team}})
        head = "POST /v1/check HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json\r\n"
        # With two writes, the server's reads would differ from run to run.
        connection.send(f"{head}content-length: {len(body)}\r\n\r\n{body}".encode())
        response = http.client.HTTPResponse(connection.sock)
        response.begin()
        assert json.load(response)["decision"] == "allow"


def forward_auth(port: int, count: int) -> None:
    connection = http.client.HTTPConnection("127.0.0.1", port)
    for team in teams(count):
        headers = {"X-Forwarded-Method": "GET", "X-Forwarded-Uri": "/", "X-Team": team}
        connection.request("GET", "/v1/authorize/shop", headers=headers)
        response = connection.getresponse()
        body = response.read()
        assert response.status == 200, body


def frame(kind: int, flags: int, stream: int, payload: bytes = b"") -> bytes:
    return len(payload).to_bytes(3, "big") + struct.pack(">BBI", kind, flags, stream) + payload


def counted(text: bytes) -> bytes:
    """A string of up to 126 bytes, as both HPACK and Protobuf write it."""
    return bytes([len(text)]) + text


def field(number: int, content: bytes) -> bytes:
    return bytes([number << 3 | 2]) + counted(content)


def envoy_message(team: str) -> bytes:
    entries = {b"method": b"GET", b"path": b"/", b"team": team.encode()}
    descriptor = b"".join(field(1, field(1, key) + field(2, value)) for key, value in entries.items())
    message = field(1, b"shop") + field(2, descriptor)
    return struct.pack(">BI", 0, len(message)) + message


def envoy(port: int, count: int) -> None:
    headers = {
        b":method": b"POST",
        b":scheme": b"http",
        b":authority": b"localhost",
        b":path": b"/envoy.service.ratelimit.v3.RateLimitService/ShouldRateLimit",
        b"content-type": b"application/grpc",
        b"te": b"trailers",
    }
    # The first call puts the headers into HPACK's table, where the newest has the index 62.
    first_head = b"".join(b"\x40" + counted(name) + counted(value) for name, value in headers.items())
    later_head = bytes(0x80 | 62 + age for age in reversed(range(len(headers))))
    overall_ok = b"\x08\x01"

    with socket.create_connection(("127.0.0.1", port)) as connection, connection.makefile("rb") as replies:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        window = frame(WINDOW_UPDATE, 0, 0, struct.pack(">I", 1 << 30))
        connection.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + frame(SETTINGS, 0, 0) + window)

        for number, team in enumerate(teams(count)):
            stream = 2 * number + 1
            head = frame(HEADERS, END_HEADERS, stream, later_head if number else first_head)
            connection.sendall(head + frame(DATA, END_STREAM, stream, envoy_message(team)))

            answer = b""
            kind = flags = 0
            while not (kind == HEADERS and flags & END_STREAM):
                length, kind, flags = struct.unpack(">3sBB4x", replies.read(9))
                payload = replies.read(int.from_bytes(length, "big"))
                if kind == DATA:
                    answer += payload
                elif kind == SETTINGS and not flags & ACK:
                    connection.sendall(frame(SETTINGS, ACK, 0))
            assert answer[5:].startswith(overall_ok), answer
