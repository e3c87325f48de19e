"""Waiting for a concurrency permit (section 6.10 of `SPEC.md`).

The server responds promptly to every CHECK, so a check that waits consists of several attempts. Between two attempts,
WAIT requests keep the check in the server's queue. They bypass the client's limit of requests in flight.
"""

import asyncio
import time
from collections.abc import Callable
from dataclasses import replace
from typing import Any, Protocol

from . import forks, requests
from .answers import BadAnswer, Error, Handle, Refused
from .connection import Connection
from .log import UNDECIDED, Log
from .requests import RESUMED, Request
from .tries import _Tries

# The server ends a wait after the limit's `delay`, which is at most 10 minutes.
WAIT_SECONDS_MAX = 660.0
# The minimum time in seconds between two resumed attempts, so that a WAIT that ends at once causes no busy loop.
ATTEMPT_INTERVAL_MIN = 0.01

_TICKET_BYTES = 8


class Queued(Exception):
    """A provisional denial: the server has queued the check, and expects a WAIT on `connection`."""

    def __init__(self, connection: Connection, frame: bytes, denial: Any = None) -> None:
        self.connection, self.ticket, self.denial = connection, frame[-_TICKET_BYTES:], denial
        # Once a try has had an unknown outcome, all later attempts share its request id, and the waiter ends the tries.
        # Until then a late permit is not released, because a retry would then be allowed without a permit.
        self.kept: _Tries | None = None

    def leave(self) -> None:
        """Remove the check from the server's queue, so that the next waiter is not held up."""
        self.connection.send_and_forget(requests.wait(self.ticket, 0))


class _Client(Protocol):
    """The parts of `AsyncClient` that a waiter uses."""

    _connection: Connection | None
    _is_closing: bool
    _log: Log
    _try_timeout: float
    _waiters: set[Waiter[Any]]

    async def _perform[T](self, api: str, request: Callable[[Handle], Request[T]], *, kept: _Tries | None) -> T: ...

    def _end_tries(self, tries: _Tries) -> None: ...

    def _retire_unless_slow(self, connection: Connection, sent_at: float, error: OSError) -> None: ...


class Waiter[T]:
    """A check from its first provisional denial until its decision. Use it only on the client's event loop."""

    def __init__(self, client: _Client, api: str, request: Callable[[Handle], Request[T]], queued: Queued) -> None:
        self.has_ended = self.has_decision = False
        self._client, self._api, self._request, self._queued = client, api, request, queued
        self._ends_at, self._process = time.monotonic() + WAIT_SECONDS_MAX, forks.current_process()
        self._response: asyncio.Future[bytes] | None = None

    def stop(self) -> None:
        """End the wait with the latest denial. An attempt in flight still finishes, and may return a permit."""
        self.has_ended = True
        self._interrupt()

    async def decide(self) -> T:
        """Return the decision, or the latest provisional denial if there is none. A waiter never fails open."""
        client, waiters = self._client, self._client._waiters
        waiters.add(self)
        next_attempt_at = 0.0
        try:
            while self._may_wait():
                await self._wait_until_ready()
                if (pause := next_attempt_at - time.monotonic()) > 0:
                    await asyncio.sleep(pause)
                if not self._may_wait():
                    break
                next_attempt_at = time.monotonic() + ATTEMPT_INTERVAL_MIN
                if self._has_moved():
                    self._queued.leave()
                if self._queued.kept:
                    self._queued.kept.has_won = False
                try:
                    decision = await client._perform(self._api, self._resumed_request, kept=self._queued.kept)
                except Queued as queued:
                    if queued.connection is not self._queued.connection:
                        self._queued.leave()
                    self._queued = queued
                except (Error, ValueError, TypeError) as error:
                    client._log.warn(UNDECIDED, f"{error}; a waiting request to `{self._api}` was denied")
                    break
                else:
                    self.has_decision = True
                    return decision
        finally:
            self.has_ended = True
            waiters.discard(self)
            if self._queued.kept:
                client._end_tries(self._queued.kept)
            if not self.has_decision or self._has_moved():
                self._queued.leave()
        denial: T = self._queued.denial
        return denial

    def _interrupt(self) -> None:
        if self._response and not self._response.done():
            self._response.set_exception(ConnectionAbortedError("the check no longer waits"))

    def _may_wait(self) -> bool:
        is_stopped = self.has_ended or self._client._is_closing
        return not is_stopped and time.monotonic() < self._ends_at and self._process == forks.current_process()

    def _has_moved(self) -> bool:
        connection = self._queued.connection
        return connection is not self._client._connection or not connection.takes_requests

    def _resumed_request(self, handle: Handle) -> Request[T]:
        request = self._request(handle)
        return replace(request, tail=request.tail + self._queued.ticket, flags=request.flags | RESUMED)

    async def _wait_until_ready(self) -> None:
        """Send WAITs until the next attempt is due. A retired connection ends this, so waiters follow the client.

        A late permit also ends this, because the next attempt keeps the request id, and so gets the same permit.
        """
        connection, timeout = self._queued.connection, self._client._try_timeout
        request = requests.wait(self._queued.ticket, timeout)
        if kept := self._queued.kept:
            kept.on_win = self._interrupt
        while connection.takes_requests and self._may_wait() and not (kept and kept.has_won):
            sent_at = time.monotonic()
            try:
                self._response = connection.send(request, ends_at=sent_at + timeout)
                if request.answer(await self._response):
                    return
            except (TimeoutError, BadAnswer) as error:
                self._client._retire_unless_slow(connection, sent_at, error)
                return
            except OSError, Refused:
                return
