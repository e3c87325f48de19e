"""The training's clients for Redis, HTTP and Envoy's gRPC. Each sends checks, and reads whether they were allowed."""

import hashlib
import json
import socket
import struct
from abc import ABC, abstractmethod
from typing import NamedTuple

SCRIPT = """
local now = tonumber(redis.call('TIME')[1])
local used = tonumber(redis.call('HMGET', KEYS[1], 'used', 'at')[1]) or 0
if used >= tonumber(ARGV[1]) then return {0, redis.call('PTTL', KEYS[1])} end
redis.call('HSET', KEYS[1], 'used', used + 1, 'at', now)
redis.call('EXPIRE', KEYS[1], 86400)
return {1, math.floor(ARGV[1] - used)}
"""
SCRIPT_HASH = hashlib.sha1(SCRIPT.encode()).hexdigest()


class TrainingError(Exception):
    """The binary behaved unexpectedly during training."""


def expect(holds: object, what: str, found: object) -> None:
    if not holds:
        raise TrainingError(f"expected {what}, but got: {found}")


class Check(NamedTuple):
    api: str
    path: str
    team: str
    quota: int = 1_000_000
    """For commands that bring their own limit, as `seconds` is."""
    seconds: int = 60


class Client(ABC):
    port: str
    """The flag of `serve` that opens its port."""

    def __init__(self, stream: socket.socket) -> None:
        self.stream = stream
        self.input = stream.makefile("rb")

    @abstractmethod
    def encode(self, check: Check) -> bytes: ...

    @abstractmethod
    def is_allowed(self) -> bool:
        """Reads the next response, which must be a decision."""

    def close(self) -> None:
        self.input.close()
        self.stream.close()


class Redis(Client):
    port = "resp"

    @staticmethod
    def command(*words: str) -> bytes:
        return (f"*{len(words)}\r\n" + "".join(f"${len(word)}\r\n{word}\r\n" for word in words)).encode()

    def reply(self) -> list[bytes]:
        """The values of the next reply, flattened."""
        values = []
        missing = 1
        while missing:
            line = self.input.readline()
            kind = line[:1]
            missing -= 1
            if kind == b"*":
                missing += max(0, int(line[1:]))
            elif kind == b"$" and line != b"$-1\r\n":
                values.append(self.input.read(int(line[1:]) + 2)[:-2])
            else:
                expect(kind in (b":", b"+", b"$"), "a reply", line)
                values.append(line[1:-2])
        return values


class Throttle(Redis):
    def encode(self, check: Check) -> bytes:
        return self.command("CL.THROTTLE", check.team, str(check.quota - 1), str(check.quota), str(check.seconds))

    def is_allowed(self) -> bool:
        return self.reply()[0] == b"0"


class TollCheck(Redis):
    def encode(self, check: Check) -> bytes:
        return self.command("TOLL.CHECK", check.api, "GET", check.path, "team", check.team)

    def is_allowed(self) -> bool:
        reply = self.reply()
        expect(reply[3] in (b"200", b"429"), "a decision", reply)
        return reply[1] == b"allow"


class Increx(Redis):
    def encode(self, check: Check) -> bytes:
        return self.command(*f"INCREX window:{check.team} BYINT 1 UBOUND {check.quota} EX {check.seconds} ENX".split())

    def is_allowed(self) -> bool:
        return self.reply()[1] == b"1"


class Script(Redis):
    def __init__(self, stream: socket.socket) -> None:
        super().__init__(stream)
        stream.sendall(self.command("SCRIPT", "LOAD", SCRIPT))
        self.reply()

    def encode(self, check: Check) -> bytes:
        return self.command("EVALSHA", SCRIPT_HASH, "1", f"script:{check.team}", str(check.quota))

    def is_allowed(self) -> bool:
        return self.reply()[0] == b"1"


class Transaction(Redis):
    """A fixed window, for which the client compares the count with the quota."""

    def encode(self, check: Check) -> bytes:
        key = f"count:{check.team}"
        commands = ["MULTI", f"INCR {key}", f"EXPIRE {key} {check.seconds}", "EXEC", f"ECHO {check.quota}"]
        return b"".join(self.command(*command.split()) for command in commands)

    def is_allowed(self) -> bool:
        *_, count, quota = (self.reply()[0] for _ in range(5))
        return int(count) <= int(quota)


class Http(Client):
    port = "http"

    def response(self) -> tuple[bytes, bytes]:
        """The status and the body."""
        status = self.input.readline()[9:12]
        length = 0
        while line := self.input.readline().strip().lower():
            if line.startswith(b"content-length:"):
                length = int(line.partition(b":")[2])
        body = self.input.read(length)
        expect(status in (b"200", b"204", b"429"), "a decision", (status, body))
        return status, body


class ForwardAuth(Http):
    suffix = ""

    def encode(self, check: Check) -> bytes:
        return (
            f"GET /v1/authorize/{check.api}{self.suffix} HTTP/1.1\r\nHost: tollkeeper\r\nX-Team: {check.team}\r\n"
            f"X-Forwarded-Method: GET\r\nX-Forwarded-Uri: {check.path}\r\nX-Forwarded-For: 192.0.2.1\r\n"
            "X-Forwarded-Host: api.example\r\n\r\n"
        ).encode()

    def is_allowed(self) -> bool:
        return self.response()[0] != b"429"


class Nginx(ForwardAuth):
    suffix = "/nginx?then=@app&headers=X-RateLimit-Limit,X-RateLimit-Remaining,X-RateLimit-Reset,RateLimit,RateLimit-Policy"


class Json(Http):
    def encode(self, check: Check) -> bytes:
        fields = {"api": check.api, "method": "GET", "path": check.path, "attributes": {"team": check.team}}
        if check.api == "plans":
            fields["request_id"] = hashlib.sha1(repr(check).encode()).hexdigest()
        body = json.dumps(fields)
        head = "POST /v1/check HTTP/1.1\r\nHost: tollkeeper\r\nContent-Type: application/json"
        return f"{head}\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode()

    def is_allowed(self) -> bool:
        return bool(json.loads(self.response()[1])["decision"] == "allow")


# HTTP/2 frame types, and their flags (RFC 9113).
DATA, HEADERS, RESET, SETTINGS, PING, GO_AWAY, WINDOW_UPDATE = 0, 1, 3, 4, 6, 7, 8
END_STREAM, ACK, END_HEADERS = 1, 1, 4
FIRST_DYNAMIC_INDEX = 62

CALL_HEADERS = {
    b":method": b"POST",
    b":scheme": b"http",
    b":path": b"/envoy.service.ratelimit.v3.RateLimitService/ShouldRateLimit",
    b":authority": b"tollkeeper",
    b"te": b"trailers",
    b"content-type": b"application/grpc",
    b"grpc-timeout": b"30000m",
    b"x-envoy-internal": b"true",
}


def frame(kind: int, flags: int, stream: int, payload: bytes) -> bytes:
    return struct.pack(">IBI", len(payload) << 8 | kind, flags, stream) + payload


def sized(value: bytes) -> bytes:
    """Adds a length prefix. Below 127 bytes, HPACK and protobuf use the same encoding."""
    return bytes([len(value)]) + value


def pair(first: bytes, second: bytes) -> bytes:
    """A protobuf message with the fields 1 and 2."""
    return b"\x0a" + sized(first) + b"\x12" + sized(second)


class Envoy(Client):
    """A client with too few calls in flight to fill the server's flow control window."""

    port = "rls"
    # Like Envoy, send literal headers in the first call, and indexed headers afterwards.
    spelled = b"".join(b"\x40" + sized(name) + sized(value) for name, value in CALL_HEADERS.items())
    indexed = bytes(0x80 | FIRST_DYNAMIC_INDEX + age for age in reversed(range(len(CALL_HEADERS))))

    def __init__(self, stream: socket.socket) -> None:
        super().__init__(stream)
        self.call = -1
        self.bodies: dict[int, bytes] = {}
        window = frame(WINDOW_UPDATE, 0, 0, struct.pack(">I", 1 << 30))
        stream.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + frame(SETTINGS, 0, 0, b"") + window)

    def encode(self, check: Check) -> bytes:
        self.call += 2
        entries = {b"method": "GET", b"path": check.path, b"@host": "api.example", b"@cookie": "", b"team": check.team}
        descriptor = b"".join(b"\x0a" + sized(pair(key, value.encode())) for key, value in entries.items())
        message = pair(check.api.encode(), descriptor)
        head = frame(HEADERS, END_HEADERS, self.call, self.spelled if self.call == 1 else self.indexed)
        return head + frame(DATA, END_STREAM, self.call, struct.pack(">xI", len(message)) + message)

    def is_allowed(self) -> bool:
        while True:
            head = self.input.read(9)
            expect(len(head) == 9, "a frame", head)
            kind, flags, call = struct.unpack(">3xBBI", head)
            payload = self.input.read(int.from_bytes(head[:3], "big"))
            expect(kind not in (RESET, GO_AWAY), "an answer", head + payload)
            if kind in (SETTINGS, PING) and not flags & ACK:
                self.stream.sendall(frame(kind, ACK, 0, payload if kind == PING else b""))
            elif kind == DATA:
                self.bodies[call] = self.bodies.get(call, b"") + payload
            elif kind == HEADERS and flags & END_STREAM:
                code = self.bodies.pop(call, b"")[5:7]
                expect(code in (b"\x08\x01", b"\x08\x02"), "OK or OVER_LIMIT", payload)
                return code == b"\x08\x01"
