"""What the ASGI and the WSGI middleware do with a request. All of it runs on a client's event loop."""

from __future__ import annotations

import asyncio
import logging
import math
import os
import re
import ssl
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal

from . import requests
from .answers import (
    FAILED_OPEN,
    LOCAL_POSITION,
    NO_BODY,
    NUMBERS,
    PERMIT,
    RENDERED,
    SECOND,
    Answer,
    BadAnswer,
    Code,
    Error,
    Handle,
    Lease,
    Reader,
    Refused,
)
from .client import AsyncClient, Unavailable
from .connection import certificates
from .incoming import add_parts, dots_as_text
from .log import UNDECIDED, Log
from .requests import CAN_WAIT, Amounts, Attributes, Request

NAME_BYTES_MAX, TOKEN_BYTES_MAX = 64, 2048
RENEW_PAUSE_MIN, RENEW_PAUSE_MAX = 0.001, 3600.0
# Seconds between two looks at a caller who can leave without an event.
WATCH_PAUSE = 0.05
# The most requests that wait for their turn, or have told the server that they can. Under WSGI each takes a thread.
DELAYED_MAX, DELAYED_THREADS_MAX = 10_000, 64

Fields = list[tuple[bytes, bytes]]
Servers = str | Sequence[str]
Tls = ssl.SSLContext | str | os.PathLike[str] | None
WhenUnavailable = Literal["allow", "deny"]

_CALLER_IS_WRONG = (Code.BAD_ATTRIBUTE, Code.BAD_COST, Code.TOO_LARGE)
_TERSE_BYTES, _NUMBERS_BYTES = 40, 48
_CONTROL = re.compile(rb"[\0-\x08\n-\x1f\x7f]")


@dataclass(slots=True)
class Verdict:
    """What becomes of a request. If it passes, only `headers` are for the response."""

    passes: bool
    headers: Fields
    status: int = 200
    body: bytes = b""
    permit: Lease | None = None
    is_decided: bool = False  # By the server's limits.
    wants_report: bool = False
    due_at: float | None = None  # When a delayed request may start, by `time.monotonic`.
    is_local: bool = False

    @staticmethod
    def refusal(status: int, headers: Fields, content_type: bytes, body: bytes) -> Verdict:
        if content_type:
            headers = [field for field in headers if field[0].lower() != b"content-type"]
            headers.append((b"Content-Type", content_type))
        return Verdict(False, [*headers, (b"Content-Length", b"%d" % len(body))], status, body)

    @staticmethod
    def read(reader: Reader, handle: Handle) -> Verdict:
        """Reads only what the middleware needs of an answer, and leaves the policy's bytes as they are."""
        terse = reader.raw(_TERSE_BYTES)
        if terse[0] not in (1, 2) or terse[1] > 3:
            raise BadAnswer(f"an answer has decision {terse[0]} and retry kind {terse[1]}")
        status, headers, content_type, body = handle.denied_status, [], b"", b""
        if reader.flags & NUMBERS:
            reader.raw(reader.take("QH")[1] * _NUMBERS_BYTES)
        if reader.flags & RENDERED:
            status, presence = reader.take("HQ")
            for bit, name in enumerate(handle.headers):
                if presence >> bit & 1:
                    headers.append((name.encode(), _header_value(reader.counted())))
            content_type, length = _header_value(reader.counted()), reader.number("I")
            body = b"" if length == NO_BODY else reader.raw(length)
        if terse[0] == 1:
            verdict = Verdict(True, headers, wants_report=handle.counts_reports)
            if terse[1] == 1:
                verdict.due_at = time.monotonic() + int.from_bytes(terse[32:], "little") / SECOND
        elif 200 <= status <= 599:
            verdict = Verdict.refusal(status, headers, content_type, body)
        else:
            raise BadAnswer(f"a denial has status {status}")
        verdict.is_decided = not reader.flags & FAILED_OPEN
        verdict.is_local = int.from_bytes(terse[4:8], "little") == LOCAL_POSITION
        if reader.flags & PERMIT:
            verdict.permit = Lease(reader.raw(16), reader.seconds())
        return verdict


class Places:
    """Counts the requests that may be delayed. Threads share it."""

    def __init__(self) -> None:
        self._taken, self._lock = 0, threading.Lock()

    def take(self, maximum: int) -> bool:
        with self._lock:
            has_room = self._taken < maximum
            self._taken += has_room
        return has_room

    def free(self) -> None:
        with self._lock:
            self._taken -= 1


class Gate:
    """The settings of a middleware, and what its clients in all event loops know of the policy."""

    def __init__(
        self,
        api: str,
        servers: Servers,
        timeout: float,
        token: str | None,
        tls: Tls,
        when_unavailable: WhenUnavailable,
        log: logging.Logger | None,
        functions: Mapping[str, object],
    ) -> None:
        names = api.split("/") if isinstance(api, str) else []
        if not 1 <= len(names) <= 2 or not all(0 < len(name.encode()) <= NAME_BYTES_MAX for name in names):
            raise ValueError(f"`api` must be `API` or `API/CLASS`, but is {api!r}")
        if not 0 < timeout < math.inf:
            raise ValueError(f"`timeout` must be a positive number of seconds, but is {timeout}")
        if when_unavailable not in ("allow", "deny"):
            raise ValueError(f"`when_unavailable` must be `allow` or `deny`, but is {when_unavailable!r}")
        if token and len(token.encode()) > TOKEN_BYTES_MAX:
            raise ValueError(f"`token` may have {TOKEN_BYTES_MAX} bytes, but has {len(token.encode())}")
        if not (log is None or isinstance(log, logging.Logger | logging.LoggerAdapter)):
            raise TypeError(f"`log` must be a logger, but is {log!r}")
        for name, function in functions.items():
            if function is not None and not callable(function):
                raise TypeError(f"`{name}` must be a function of a request, but is {function!r}")
        self.api, self._allows_unknown = api, when_unavailable == "allow"
        self._servers = servers if isinstance(servers, str) else ",".join(servers)
        self._tls = tls if tls is None or isinstance(tls, ssl.SSLContext) else certificates(os.fspath(tls))
        self._timeout, self._token, self._log = timeout, token, Log(log)
        self._handles: dict[str, Handle] = {}
        self.places = Places()
        addresses = self.new_client()._addresses
        for _ in self._servers.split(","):
            host, port = next(addresses)
            if not 0 < port < 2**16 or "/" in host or not host.encode("idna"):
                raise ValueError(f"a server must be `host:port`, but is `{host}:{port}`")

    def new_client(self) -> AsyncClient:
        client = AsyncClient(self._servers, timeout=self._timeout, tls=self._tls, token=self._token, fail_fast=True)
        client._handles, client._log = self._handles, self._log
        return client

    async def check(
        self,
        client: AsyncClient,
        scope: Mapping[str, Any],
        attributes: dict[str, Any],
        costs: Amounts,
        *,
        can_wait: bool,
    ) -> Verdict:
        """The parts of `scope` that the policy reads are added to `attributes`, so that a report has them too."""
        flags = RENDERED | (CAN_WAIT if can_wait else 0)
        as_text = dots_as_text(attributes.get("path"))
        hides_limit = as_text and not await self._is_unmatched(client, scope, attributes | {"path": as_text})

        def request(handle: Handle) -> Request[Verdict]:
            add_parts(attributes, scope, handle.attributes)
            if hides_limit and "path" in handle.attributes:
                raise ValueError("a segment `.` or `..` of the path may hide a limit")
            head, tail = requests.check_body(handle, attributes, costs)
            return Request(requests.CHECK, lambda reader: Verdict.read(reader, handle), head, tail, flags)

        try:
            verdict = await client._perform(self.api, request)
        except Unavailable as error:
            return self._without_decision(error, request)
        except (Refused, ValueError, TypeError) as error:
            if not isinstance(error, Refused) or error.code in _CALLER_IS_WRONG:
                return self._bad_request(error)
            self._log.warn("setup", f"the server refuses the setup of `{self.api}`, so a request got 500: {error}")
            return _plain(500, None, "Internal Server Error")
        self._log.answered(self.api, failed_open=not verdict.is_decided, is_local=verdict.is_local)
        return verdict

    async def report(self, client: AsyncClient, attributes: Attributes, costs: Amounts, status: int) -> None:
        answered = {**attributes, "status": status}
        try:
            await client._perform(self.api, lambda handle: requests.report(handle, answered, costs))
        except (Error, ValueError, TypeError) as error:
            self._log.warn("report", f"could not send a report for `{self.api}`: {error}")

    async def _is_unmatched(self, client: AsyncClient, scope: Mapping[str, Any], attributes: dict[str, Any]) -> bool:
        """Whether the server says that the policy has no limit and no rule for a request."""

        def request(handle: Handle) -> Request[Answer]:
            add_parts(attributes, scope, handle.attributes)
            return requests.peek(handle, attributes, {})

        try:
            return (await client._perform(self.api, request)).unmatched
        except (Error, ValueError, TypeError):
            return False  # The check meets the same error, or is refused for its path.

    def _without_decision(self, error: Unavailable, request: Callable[[Handle], object]) -> Verdict:
        if handle := self._handles.get(self.api):
            try:
                request(handle)
            except (ValueError, TypeError) as wrong:
                return self._bad_request(wrong)
        passes = handle.allows_when_unavailable if handle else self._allows_unknown
        self._log.warn(UNDECIDED, f"{error}; a request to `{self.api}` {'passed' if passes else 'was denied'}")
        if passes:
            return Verdict(True, [], wants_report=bool(handle and handle.counts_reports))
        return _plain(handle.denied_status if handle else 503, handle, "Service Unavailable")

    def _bad_request(self, error: Exception) -> Verdict:
        self._log.warn("bad request", f"a request to `{self.api}` got 400: {error}")
        return _plain(400, self._handles.get(self.api), "Bad Request")


class HeldPermit:
    """Renews a permit until `release` is called, or until `has_left` says that the caller is gone."""

    def __init__(self, client: AsyncClient, permit: Lease, has_left: Callable[[], bool] | None = None) -> None:
        self._client, self._id, self._is_held = client, permit.id, True
        self._pause = min(max(permit.expires_after / 3, RENEW_PAUSE_MIN), RENEW_PAUSE_MAX)
        self._loop = asyncio.get_running_loop()
        self._timer = self._loop.call_later(self._pause, self._renew)
        if has_left:
            self._watch(has_left)

    def release(self) -> None:
        if self._is_held:
            self._is_held = False
            self._timer.cancel()
            self._client._spawn(self._client._deliver(requests.release(self._id), "release a permit"))

    def _watch(self, has_left: Callable[[], bool]) -> None:
        if self._is_held and not has_left():
            self._loop.call_later(WATCH_PAUSE, self._watch, has_left)
        else:
            self.release()

    def _renew(self) -> None:
        async def renew() -> None:
            next_at = self._loop.time() + self._pause
            was_held = await self._client._deliver(requests.renew(self._id, None), "renew a permit")
            if self._is_held and was_held is False:
                self._is_held = False
                self._client._log.warn("lost permit", "a permit has ended before its request did")
            elif self._is_held:
                self._timer = self._loop.call_at(next_at, self._renew)

        self._client._spawn(renew())


def abandoned() -> Verdict:
    """For a caller who left while it waited. It may have closed only its sending side, and still read."""
    return _plain(503, None, "Service Unavailable")


def merge(attributes: dict[str, Any], given: Attributes | None) -> None:
    """Adds what the application's function has returned. Header bytes that are not UTF-8 stay as they came."""
    for name, value in (given or {}).items():
        if isinstance(value, str) and not value.isascii():
            try:
                value = value.encode(errors="surrogateescape")
            except UnicodeEncodeError:
                pass  # The check fails in the same way, if the policy reads this attribute.
        if value is not None:
            attributes[name] = value


def _plain(status: int, handle: Handle | None, text: str) -> Verdict:
    headers = [(name.encode(), _header_value(value)) for name, value in handle.static_headers] if handle else []
    return Verdict.refusal(status, headers, b"text/plain; charset=utf-8", f"{text}\n".encode())


def _header_value(value: bytes) -> bytes:
    """A value can repeat what the caller has sent. Web servers fail on control characters and outer spaces."""
    return value if value.isdigit() else _CONTROL.sub(b" ", value).strip()


def given_costs(costs: Amounts | None) -> Amounts:
    """What the application's function has returned, without the meters that have no value."""
    return {meter: cost for meter, cost in (costs or {}).items() if cost is not None}
