"""A server whose answers a test chooses."""

import asyncio
import contextlib
import struct

from tollkeeper import requests
from tollkeeper.answers import PERMIT
from tollkeeper.requests import ANSWER, CHECK, ERROR, HEADER

from . import test_vectors
from .test_vectors import vector

PATIENCE = 60
USUAL = {requests.HELLO: "hello_answer", requests.PREPARE: "prepare_answer", CHECK: "answer_terse_allow"}


def answer_to(request, frame):
    """Gives the frame the call id of the request."""
    return frame[:8] + request[8:16] + frame[16:]


def frame(op, body, flags=0):
    return HEADER.pack(HEADER.size + len(body), op, flags, 0) + body


def error(code, message=b""):
    return frame(ERROR, struct.pack("<HBBIQH", code, 0, 0, 0, 0, len(message)) + message + bytes(4))


def with_permit():
    return frame(CHECK | ANSWER, vector("answer_terse_allow")[16:] + test_vectors.PERMIT + b"\xff" * 8, PERMIT)


async def until(condition):
    async def poll():
        while not condition():
            await asyncio.sleep(0.001)

    await asyncio.wait_for(poll(), PATIENCE)


class Mock:
    """`script[op]` gets a request and its writer, and returns the answer or None. `seen[op]` has the requests."""

    def __init__(self):
        self.script, self.seen, self.writers, self.window = {}, {}, [], 1024

    async def start(self, test):
        server = await asyncio.start_server(self.serve, "127.0.0.1", 0)
        self.address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        test.addCleanup(server.close)
        return self

    def count(self, op):
        return len(self.seen.get(op, ()))

    def usual(self, op):
        if op == requests.SESSION:
            return frame(op | ANSWER, struct.pack("<QIIQ", self.count(op), self.window, 0, 0))
        return vector(USUAL[op]) if op in USUAL else frame(op | ANSWER, b"\1" + bytes(39))

    async def serve(self, reader, writer):
        self.writers.append(writer)
        with contextlib.closing(writer), contextlib.suppress(EOFError, OSError, asyncio.CancelledError):
            while True:
                request = await reader.readexactly(HEADER.size)
                length, op, _, _ = HEADER.unpack(request)
                request += await reader.readexactly(length - HEADER.size)
                self.seen.setdefault(op, []).append(request)
                if answer := self.script[op](request, writer) if op in self.script else self.usual(op):
                    writer.write(answer_to(request, answer))
