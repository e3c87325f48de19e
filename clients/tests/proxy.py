"""A proxy between a client and a server, which knows frames and can lose, delay or replace them."""

import contextlib
import socket
import struct
import threading
import time
from collections import Counter

from stage import Port

HELLO, CHECK, BATCH, REPORT, RELEASE, RESERVE, SESSION = 0x01, 0x10, 0x18, 0x1A, 0x20, 0x25, 0x28
PING, SETTLE, CANCEL, WAIT = 0x02, 0x22, 0x27, 0x29
ANSWER, ERROR = 0x8000, 0xFFFF
SHUTTING_DOWN, NO_QUORUM, UNKNOWN_OUTCOME, UNSUPPORTED_FLAG = 0x0205, 0x0206, 0x0110, 0x0104
DEADLINE, FAILED_OPEN, RESUMED, LAST_TRY = 0x0004, 0x0200, 0x0800, 0x8000
REQUEST_ID, MAY_FORGET_ID = 0x0008, 0x1000


def op(frame):
    return struct.unpack_from("<H", frame, 4)[0]


def frame_flags(frame):
    return struct.unpack_from("<H", frame, 6)[0]


def items(frame):
    """The op, the flags and the offset of the body: of a frame, or of each item of a batch."""
    if op(frame) & ~ANSWER != BATCH:
        yield *struct.unpack_from("<HH", frame, 4), 16
        return
    offset = 20
    while offset < len(frame):
        length, item, flags = struct.unpack_from("<IHH", frame, offset)
        yield item, flags, offset + 8
        offset += length


def ops(frame):
    return [item for item, _, _ in items(frame)]


def lift_deadlines(frame):
    for item, flags, body in items(frame):
        if item == CHECK and flags & DEADLINE:
            struct.pack_into("<Q", frame, body + 17, 2**60)


def error(frame, code):
    """An ERROR with the call id of this frame."""
    body = struct.pack("<HBBIQHI", code, 0, 0, 0xFFFFFFFF, 0, 0, 0)
    return struct.pack("<IHH", 16 + len(body), ERROR, 0) + frame[8:16] + body


def failed_open(frame):
    """What a node without a quorum answers to this check, if the policy allows when unavailable."""
    return struct.pack("<IHH", 56, ANSWER | CHECK, FAILED_OPEN) + frame[8:16] + struct.pack("<BBH36x", 1, 0, 0xFFFF)


def ready(frame):
    """The response to this WAIT that asks for the next attempt."""
    return struct.pack("<IHH", 17, ANSWER | WAIT, 0) + frame[8:16] + b"\1"


def request_id(frame):
    """The session and the sequence of a CHECK, or None."""
    flags = frame_flags(frame)
    return struct.unpack_from("<QQ", frame, 41 if flags & DEADLINE else 33) if flags & REQUEST_ID else None


def frames(connection):
    with contextlib.suppress(OSError), connection.makefile("rb") as stream:
        while len(head := stream.read(4)) == 4:
            yield bytearray(head) + stream.read(int.from_bytes(head, "little") - 4)


class Relay:
    """Carries any bytes to a port. While `flowing` is cleared, they wait here."""

    def __init__(self, port):
        self.port, self.address, self.flowing = port, Port(), threading.Event()
        self.flowing.set()
        self.address.socket.listen(128)
        threading.Thread(target=self.accept, daemon=True).start()

    def __str__(self):
        return str(self.address)

    def accept(self):
        while True:
            near, far = self.address.socket.accept()[0], socket.socket()
            far.connect_ex(("127.0.0.1", self.port.number))
            for ends in ((near, far), (far, near)):
                ends[0].setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                threading.Thread(target=self.carry, args=ends, daemon=True).start()

    def carry(self, source, sink):
        with contextlib.suppress(OSError):
            while data := source.recv(65536):
                self.flowing.wait()
                sink.sendall(data)
        with contextlib.suppress(OSError):
            sink.shutdown(socket.SHUT_RDWR)


class UnixPort:
    def __init__(self, path):
        self.socket = socket.socket(socket.AF_UNIX)
        self.socket.bind(str(path))

    def __str__(self):
        return f"unix:{self.socket.getsockname()}"


class Cut(Exception):
    """A hook raises this to end the connection."""


class Proxy:
    def __init__(self, server, unix_path=None, ping_seconds=0):
        self.server, self.address = server, UnixPort(unix_path) if unix_path else Port()
        self.ping_seconds = ping_seconds
        self.connections = 0
        # The connections that have carried a check.
        self.checking = set()
        # For each connection of a client, the one to the server.
        self.upstream: dict[socket.socket, socket.socket] = {}
        # How often the client has sent each op.
        self.sent = Counter()
        # While this is cleared, answers wait in the proxy.
        self.flowing = threading.Event()
        self.flowing.set()
        # This may change a request. If it returns an answer, the server does not get the request.
        self.on_request = lambda frame: None
        # This returns what the client gets in place of an answer.
        self.on_answer = lambda frame: frame
        self.address.socket.listen(128)
        threading.Thread(target=self.accept, daemon=True).start()

    def accept(self):
        while True:
            client, _ = self.address.socket.accept()
            self.connections += 1
            try:
                server = socket.create_connection(("127.0.0.1", self.server.address.number))
            except OSError:
                client.close()
                continue
            for end in (client, server):
                if end.family != socket.AF_UNIX:
                    end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self.upstream[client] = server
            link = (client, server, threading.Lock())
            for direction in (self.requests, self.answers):
                threading.Thread(target=self.carry, args=(direction, link), daemon=True).start()

    def carry(self, direction, link):
        with contextlib.suppress(OSError, Cut):
            direction(*link)
        for end in link[:2]:
            with contextlib.suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)

    def requests(self, client, server, writing):
        for frame in frames(client):
            self.sent.update(ops(frame))
            if op(frame) == PING:
                time.sleep(self.ping_seconds)
            if CHECK in ops(frame):
                self.checking.add(client)
            if answer := self.on_request(frame):
                with writing:
                    client.sendall(answer)
            else:
                server.sendall(frame)

    def answers(self, client, server, writing):
        for frame in frames(server):
            self.flowing.wait()
            answer = self.on_answer(frame)
            with writing:
                client.sendall(answer)

    def spoil_next(self, request_op, how=None):
        """Replaces the next answer to this op by what `how` makes of it, or cuts the connection there.

        The server has performed the request by then. Returns an event that is set when it has happened.
        """
        happened = threading.Event()

        def spoil(frame):
            if happened.is_set() or request_op | ANSWER not in ops(frame):
                return frame
            happened.set()
            if how is None:
                raise Cut
            return how(frame)

        self.on_answer = spoil
        return happened


class HeldRequest:
    """Keeps the next request with this op in a proxy. Others pass it, but no check of `user` does."""

    def __init__(self, proxy: Proxy, request_op: int, user: str) -> None:
        self.proxy, self.op, self.user = proxy, request_op, user.encode()
        self.frame: bytes | None = None
        self.lock = threading.Lock()
        proxy.on_request = self.handle_request

    def handle_request(self, frame: bytearray) -> None:
        if op(frame) == self.op and self.frame is None:
            self.frame = bytes(frame)
            frame.clear()
        elif op(frame) == CHECK and self.user in frame:
            self.deliver()

    def deliver(self) -> None:
        with self.lock:
            if self.frame:
                (client,) = self.proxy.checking
                self.proxy.upstream[client].sendall(self.frame)
                self.frame = b""
