"""One socket, which many requests share. It never sends a request again."""

import asyncio
import contextlib
import itertools
import math
import os
import ssl
import time
from collections.abc import Callable, Coroutine
from typing import Any, TypeGuard, TypeVar, cast

from . import forks
from .addresses import Address
from .answers import BadAnswer, Reader, Refused
from .requests import ANSWER, ERROR, GOAWAY, HEADER, HELLO, WAIT, Request, RequestId, hello

ANSWER_BYTES_MAX = 262_144
LOCAL_ANSWERS = 0x01  # A bit of the server's features.
# Requests without an answer, including those whose callers have given up. A WAIT counts only once it has ended.
UNANSWERED_MAX = 1024
# A retired connection waits this many seconds for late answers.
LINGER = 30.0
# If the application has blocked the event loop, the socket gets this many seconds to catch up.
CATCH_UP = 0.05

T = TypeVar("T")
Late = Callable[[bytes], None]


def is_untrusted(error: Exception | None) -> TypeGuard[ssl.SSLError]:
    """Whether this side has refused the server's certificate, or the server has sent an alert."""
    is_alert = isinstance(error, ssl.SSLError) and "ALERT" in (getattr(error, "reason", None) or "")
    return is_alert or isinstance(error, ssl.SSLCertVerificationError)


def background(work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
    """Starts a task that ends quietly if the program leaves its event loop without closing the client."""
    task = asyncio.create_task(work)
    task._log_destroy_pending = False  # type: ignore[attr-defined]
    return task


class Connection(asyncio.Protocol):
    """`open` makes a connection."""

    def __init__(self) -> None:
        self.takes_requests = True
        self.is_closed = False
        self.heard_at = 0.0
        self.address: Address = ("", 0)
        self.has_local_answers = False
        self.node = 0
        self.token: str | None = None
        self._lost_by: Exception | None = None
        self._loop, self._process = asyncio.get_running_loop(), forks.current_process()
        self._call_ids = itertools.count(1)
        self._waiting: dict[int, tuple[asyncio.Future[bytes], float, Late | None, int]] = {}
        self._unsent: list[bytes] = []
        self._unread = bytearray()
        # One timer serves all requests. It is set for the earliest of their deadlines.
        self._alarm: asyncio.TimerHandle | None = None
        self._alarm_at = self._closes_at = math.inf

    @staticmethod
    async def open(address: Address, tls: ssl.SSLContext | None, token: str | None, flags: int = 0) -> Connection:
        connection = await _connect(address, tls)
        connection.token = token
        try:
            head = hello("tollkeeper-python", token).head
            greeting = Request(HELLO, lambda reader: reader.take("8xQ16xQ"), head, flags=flags)
            features, connection.node = await connection.call(greeting)
            connection.address, connection.has_local_answers = address, bool(features & LOCAL_ANSWERS)
        except BaseException as error:
            connection.close()
            # With TLS 1.3, a server refuses the client's certificate only after the handshake.
            if isinstance(error, ConnectionError) and isinstance(connection._lost_by, ssl.SSLError):
                raise connection._lost_by from None
            raise
        return connection

    async def call(self, request: Request[T], once: RequestId | None = None, deadline: float | None = None) -> T:
        return request.answer(await self.send(request, once, deadline))

    def send(
        self,
        request: Request[Any],
        once: RequestId | None = None,
        deadline: float | None = None,
        hints: int = 0,
        ends_at: float = math.inf,
        late: Late | None = None,
    ) -> asyncio.Future[bytes]:
        """Returns the answer's frame, or `TimeoutError` at `ends_at`. A frame that nobody awaits goes to `late`."""
        if len(self._waiting) >= UNANSWERED_MAX:
            held = sum(not answer.done() for answer in self.in_flight((WAIT,)))
            if len(self._waiting) - held >= UNANSWERED_MAX:
                self.retire()
        if not self.takes_requests:
            raise ConnectionError("the connection is closed")
        call_id = next(self._call_ids)
        self._unsent.append(request.frame(call_id, once, deadline, hints))
        if len(self._unsent) == 1:
            self._loop.call_soon(self._write)
        answer = self._loop.create_future()
        self._waiting[call_id] = answer, ends_at, late, request.op
        if ends_at < self._alarm_at:
            self._set_alarm(ends_at)
        return answer

    def send_and_forget(self, request: Request[Any]) -> None:
        """Sends a request even if the connection is retired, and ignores the answer."""
        if not self.is_closed and not self._loop.is_closed() and self._process == forks.current_process():
            self._unsent.append(request.frame(next(self._call_ids)))
            if len(self._unsent) == 1:
                self._loop.call_soon(self._write)

    def in_flight(self, ops: tuple[int, ...]) -> list[asyncio.Future[bytes]]:
        """The answers that have not come yet to requests with these ops."""
        return [answer for answer, _, _, op in self._waiting.values() if op in ops]

    def retire(self) -> None:
        """Takes no new requests, and closes when no answer is of use any more."""
        self.takes_requests = False
        self._closes_at = min(self._closes_at, time.monotonic() + LINGER)
        if all(answer.done() and not late for answer, _, late, _ in self._waiting.values()):
            self.close()
        elif self._alarm_at == math.inf:
            self._set_alarm(self._closes_at)

    def close(self, why: str = "the client closed it") -> None:
        was_closed, self.is_closed, self.takes_requests = self.is_closed, True, False
        # After a fork, the socket and the event loop still belong to the parent.
        if was_closed or self._loop.is_closed() or self._process != forks.current_process():
            return
        if self._alarm:
            self._alarm.cancel()
        self._watch.cancel()
        self._transport.abort()
        for answer, *_ in self._waiting.values():
            if not answer.done():
                answer.set_exception(ConnectionError(f"the connection ended: {why}"))
        self._waiting.clear()

    def close_from_any_thread(self) -> None:
        if self._process == forks.current_process():
            with contextlib.suppress(RuntimeError):  # The event loop is closed.
                self._loop.call_soon_threadsafe(self.close)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        # `asyncio.run` cancels all tasks at its end. So this one closes a connection that nobody else has closed.
        self._watch = background(asyncio.Event().wait())
        self._watch.add_done_callback(lambda _: self.close())
        forks.watch(self)

    def _after_fork(self) -> None:
        """Replace the child's copy of the socket with the null device.

        The child then cannot read the parent's responses, write into its TLS stream or keep its connection open. The
        descriptor stays allocated, because the inherited transport may still use or close that number.
        """
        self.takes_requests = False
        socket = None if self.is_closed else self._transport.get_extra_info("socket")
        if socket and socket.fileno() >= 0:
            forks.retain(self)
            with open(os.devnull, "rb", buffering=0) as null:
                os.dup2(null.fileno(), socket.fileno(), inheritable=False)

    def connection_lost(self, exc: Exception | None) -> None:
        self._lost_by = exc
        self.close(str(exc or "the server closed it"))

    def data_received(self, data: bytes) -> None:
        unread, at = self._unread, 0
        unread += data
        try:
            while len(unread) - at >= HEADER.size:
                length, op, _, call_id = HEADER.unpack_from(unread, at)
                if not HEADER.size <= length <= ANSWER_BYTES_MAX:
                    raise BadAnswer(f"an answer has {length} bytes")
                if len(unread) - at < length:
                    break
                self._handle_frame(op, call_id, bytes(unread[at : at + length]))
                at += length
        except (BadAnswer, Refused) as error:
            self.close(str(error))
        del unread[:at]
        self.heard_at = time.monotonic()
        if not self.takes_requests:
            self.retire()

    def _handle_frame(self, op: int, call_id: int, frame: bytes) -> None:
        if op == GOAWAY | ANSWER:
            self.takes_requests = False
        elif op == ERROR and call_id == 0:
            raise Refused(Reader(frame[HEADER.size :], 0))
        elif waiting := self._waiting.pop(call_id, None):
            answer, _, late, _ = waiting
            if not answer.done():
                answer.set_result(frame)
            elif late:
                late(frame)

    def _write(self) -> None:
        if not self._transport.is_closing():
            self._transport.write(b"".join(self._unsent))
        self._unsent.clear()

    def _set_alarm(self, at: float) -> None:
        if self._alarm:
            self._alarm.cancel()
        self._alarm_at = at
        if at < math.inf:
            self._alarm = self._loop.call_later(max(at - time.monotonic(), 0.001), self._ring)

    def _ring(self) -> None:
        if time.monotonic() - self._alarm_at > CATCH_UP:
            self._alarm = self._loop.call_later(CATCH_UP, self._expire)
        else:
            self._expire()

    def _expire(self) -> None:
        now, next_at = time.monotonic(), self._closes_at
        if now >= self._closes_at:
            return self.close("no answer came")
        for answer, ends_at, *_ in self._waiting.values():
            if answer.done():
                continue
            if ends_at <= now:
                answer.set_exception(TimeoutError("no answer came"))
            else:
                next_at = min(next_at, ends_at)
        self._set_alarm(next_at)


async def _connect(address: Address, tls: ssl.SSLContext | None) -> Connection:
    loop = asyncio.get_running_loop()
    if not isinstance(address, str):
        _, connection = await loop.create_connection(Connection, *address, ssl=tls)
        return connection
    try:
        _, connection = await loop.create_unix_connection(Connection, address)
    except OSError as error:
        # The system's error does not name the path.
        raise ConnectionError(f"cannot connect to unix:{address}: {error.strerror or error}") from error
    return connection
