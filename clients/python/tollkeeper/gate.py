"""Request handling shared by the ASGI and WSGI middleware. Calls to the server run on a client's event loop."""

import asyncio
import contextlib
import logging
import math
import os
import re
import ssl
import struct
import time
from collections.abc import Callable, Mapping, MutableMapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal

from . import forks, paths, requests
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
from .credentials import TOKEN_BYTES_MAX, Credentials, File, certificates
from .incoming import HTTPRequest, add_parts, dots_as_text, is_from_untrusted_proxy, sendable_path
from .log import PERIOD, UNDECIDED, Log
from .requests import CAN_WAIT, Amounts, Attributes, Request
from .switches import OFF, is_off, server_for_tests
from .waits import Queued, Waiter

NAME_BYTES_MAX = 64
# During an outage, the client of a new event loop probes the servers for this many seconds.
GLANCE = 0.25
RENEW_PAUSE_MIN, RENEW_PAUSE_MAX = 0.001, 3600.0
# The interval in seconds at which to poll for a disconnect, if the web server provides no disconnect event.
WATCH_PAUSE = 0.05
# The maximum number of requests that are delayed, or have told the server that they can be delayed. The WSGI maximum is
# lower because each delayed request occupies a thread.
DELAYED_MAX, DELAYED_THREADS_MAX = 10_000, 64

Fields = list[tuple[bytes, bytes]]
Servers = str | Sequence[str]
Tls = ssl.SSLContext | str | os.PathLike[str] | None
WhenUnavailable = Literal["allow", "deny"]
type OnWait = Callable[[Waiter[Verdict]], object] | None

_CALLER_IS_WRONG = (Code.BAD_ATTRIBUTE, Code.BAD_COST, Code.TOO_LARGE)
# The key under which a request's checks are stored in the ASGI scope or WSGI environ.
_CHECKS = "tollkeeper.checks"
_TERSE, _NUMBERS_HEAD, _RENDERED_HEAD = map(struct.Struct, ("<BB2xI24xQ", "<8xH", "<HQ"))
_NUMBERS_BYTES = 48
_CONTROL = re.compile(rb"[\0-\x08\n-\x1f\x7f]")


@dataclass(slots=True)
class Verdict:
    """The middleware's decision for one request.

    For a denied request, `status`, `headers` and `body` form the response. For an allowed request, only `headers` is
    added to the application's response.
    """

    passes: bool
    headers: Fields
    status: int = 200
    body: bytes = b""
    permit: Lease | None = None
    is_decided: bool = False  # True if the server decided from its limits, rather than failing open.
    wants_report: bool = False
    due_at: float | None = None  # When a delayed request may start, on the `time.monotonic` clock.
    is_local: bool = False
    source: tuple[Reader, Handle] | None = None

    @property
    def answer(self) -> Answer | None:
        """The server's full response, if any. Decoded on demand, because few applications need it."""
        return self.source and Answer.read(self.source[0].from_start(), self.source[1])

    def policy_headers(self) -> Fields:
        """Return the policy's headers for a response whose body comes from the application."""
        if self.passes:
            return self.headers
        return [field for field in self.headers if field[0].lower() not in (b"content-type", b"content-length")]

    def replaced_by(self, response: Any) -> Verdict:
        """Return a denial built from a Django response and the policy's headers.

        Other frameworks need no conversion, because their responses are ASGI or WSGI applications.
        """
        own = [*response.items(), *(("Set-Cookie", cookie.OutputString()) for cookie in response.cookies.values())]
        fields = [(name.encode(), value.encode("latin-1")) for name, value in own if name.lower() != "content-length"]
        fields += [field for field in self.policy_headers() if not response.has_header(field[0].decode())]
        return Verdict.refusal(response.status_code, fields, b"", response.content)

    @staticmethod
    def refusal(status: int, headers: Fields, content_type: bytes, body: bytes) -> Verdict:
        """Build a denial, with its `Content-Type` and `Content-Length` headers."""
        if content_type:
            headers = [field for field in headers if field[0].lower() != b"content-type"]
            headers.append((b"Content-Type", content_type))
        return Verdict(False, [*headers, (b"Content-Length", b"%d" % len(body))], status, body)

    @staticmethod
    def read(reader: Reader, handle: Handle) -> Verdict:
        """Decode only the fields of a CHECK response that the middleware needs. Headers and body remain bytes."""
        decision, retry, position, delay = reader.unpack(_TERSE)
        if decision not in (1, 2) or retry > 3:
            raise BadAnswer(f"an answer has decision {decision} and retry kind {retry}")
        status, headers, content_type, body = handle.denied_status, [], b"", b""
        if reader.flags & NUMBERS:
            reader.raw(reader.unpack(_NUMBERS_HEAD)[0] * _NUMBERS_BYTES)
        if reader.flags & RENDERED:
            status, presence = reader.unpack(_RENDERED_HEAD)
            for bit, name in handle.header_bits:
                if presence & bit:
                    value = reader.counted()
                    headers.append((name, value if value.isdigit() else _header_value(value)))
            if decision != 1 or reader.flags & PERMIT:
                content_type, length = _header_value(reader.counted()), reader.number("I")
                body = b"" if length == NO_BODY else reader.raw(length)
        if decision == 1:
            verdict = Verdict(True, headers)
            verdict.wants_report = handle.counts_reports
            if retry == 1:
                verdict.due_at = time.monotonic() + delay / SECOND
        elif 200 <= status <= 599:
            verdict = Verdict.refusal(status, headers, content_type, body)
        else:
            raise BadAnswer(f"a denial has status {status}")
        verdict.source = reader, handle
        verdict.is_decided = not reader.flags & FAILED_OPEN
        verdict.is_local = position == LOCAL_POSITION
        if reader.flags & PERMIT:
            verdict.permit = Lease(reader.raw(16), reader.seconds())
        return verdict


@dataclass(slots=True)
class Check:
    """One gate's check of one request. The check stays open until the application has responded."""

    gate: Gate
    request: HTTPRequest | None
    attributes: dict[str, Any]
    costs: Amounts
    asked: dict[str, Any]  # The attributes before request parts were added or a path was chosen.
    is_repeated: bool = False  # True if the request already passed an identical check, or needs no check.
    verdict: Verdict | None = None

    def close(self) -> None:
        """Mark the check as finished. This also breaks the reference cycle through the request's scope."""
        self.request = None


def answer_of(request: Any) -> Answer | None:
    """Return the decision of the request's most recent check, or None if no server made a decision.

    `request` may be a FastAPI, Flask or Django request, an ASGI scope or a WSGI environ.
    """
    scope = getattr(request, "scope", None) or getattr(request, "environ", None) or getattr(request, "META", request)
    verdicts = [check.verdict for check in scope.get(_CHECKS, ()) if check.verdict]
    return verdicts[-1].answer if verdicts else None


class Places:
    """A non-blocking semaphore that bounds the number of delayed requests.

    The class is thread-safe because each list operation is atomic.
    """

    def __init__(self) -> None:
        self._taken: list[None] = []
        forks.watch(self)

    def take(self, maximum: int) -> bool:
        """Acquire a place without blocking. Return False if `maximum` places are already in use."""
        self._taken.append(None)
        has_room = len(self._taken) <= maximum
        if not has_room:
            self._taken.pop()
        return has_room

    def free(self) -> None:
        """Release a place that `take` acquired."""
        with contextlib.suppress(IndexError):  # The place was acquired before a fork.
            self._taken.pop()

    def _after_fork(self) -> None:
        self._taken.clear()
        forks.watch(self)


class Gate:
    """A middleware's validated settings, and the policy state that its clients share across event loops."""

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
        token_file: File | None = None,
        prefer_leader: bool = True,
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
        if for_tests := server_for_tests():
            servers, tls, token, token_file = for_tests, None, None, None
        self.api, self._allows_unknown = api, when_unavailable == "allow"
        self._servers = servers if isinstance(servers, str) else ",".join(servers)
        context = tls if tls is None or isinstance(tls, ssl.SSLContext) else certificates(os.fspath(tls))
        self._credentials = Credentials(context, token, token_file)
        self._timeout, self._log = timeout, Log(log)
        self._prefer_leader = prefer_leader
        self.is_off = is_off()
        if self.is_off:
            self._log.once("off", f"{OFF} is set, so every request to `{api}` passes without a check")
        # The error that caused the current outage, and the time since which only short probes have been sent.
        self._down: Exception | None = None
        self._glances_since = 0.0
        self._handles: dict[str, Handle] = {}
        self.places = Places()
        addresses = self.new_client()._addresses
        for _ in self._servers.split(","):
            address = next(addresses)
            if isinstance(address, str):
                continue
            host, port = address
            if not 0 < port < 2**16 or "/" in host or not host.encode("idna"):
                raise ValueError(f"a server must be `host:port` or `unix:/path`, but is `{host}:{port}`")

    def new_client(self) -> AsyncClient:
        """Create a client that shares this gate's handles, log and credentials."""
        client = AsyncClient(self._servers, timeout=self._timeout, fail_fast=True, prefer_leader=self._prefer_leader)
        client._handles, client._log, client._credentials = self._handles, self._log, self._credentials
        return client

    def begin(self, request: HTTPRequest, given: Attributes | None, costs: Amounts | None) -> Check:
        """Create a check from the callbacks' results, and detect whether the request was already checked."""
        if self.is_off:
            return Check(self, request, {}, {}, {}, is_repeated=True)
        attributes = request.attributes()
        if given:
            merge(attributes, given)
            request._readings = None if given.get("path") is not None else request._readings
        check = Check(self, request, attributes, given_costs(costs) if costs else {}, attributes.copy())
        scope: MutableMapping[str, Any] = request.scope
        scope[_CHECKS] = (*self._compare(check, scope[_CHECKS]), check) if _CHECKS in scope else (check,)
        return check

    def _compare(self, check: Check, known: Sequence[Check]) -> list[Check]:
        """Flag `check` if it duplicates an open check, and return the earlier checks that are still relevant."""
        earlier = [each for each in known if each.gate is not self or each.request]
        for each in earlier:
            if (each.gate._servers, each.gate.api.partition("/")[0]) == (self._servers, self.api.partition("/")[0]):
                is_same = (each.gate.api, each.asked, each.costs) == (self.api, check.asked, check.costs)
                check.is_repeated |= is_same and each.request is not None
                then = "counts once" if check.is_repeated else "counts twice in each limit that applies both times"
                self._log.once("twice", f"a request to `{self.api}` meets the middleware twice, and {then}")
        return earlier

    async def admit(self, client: AsyncClient, check: Check, *, can_wait: bool, on_wait: OnWait = None) -> Verdict:
        """Decide a check created by `begin`, and store the verdict for `answer_of`."""
        assert check.request
        if self._down and not client._down and not client._connection:
            await self._pass_on_outage(client, self._down)
        scope, readings = check.request.scope, check.request._readings
        check.verdict = await self.check(
            client, scope, check.attributes, check.costs, can_wait=can_wait, readings=readings, on_wait=on_wait
        )
        is_down = client._down and not isinstance(client._down, Refused)
        self._down, self._glances_since = (client._down, self._glances_since) if is_down else (None, 0.0)
        ip, handle = check.request.ip, self._handles.get(self.api)
        is_read = ip and handle and "ip" in handle.attributes and check.attributes["ip"] == ip
        if ip and is_read and "proxy" not in self._log.said_once and is_from_untrusted_proxy(scope, ip):
            advice = "have the web server trust it, or return `ip` from `attributes`"
            self._log.once("proxy", f"all callers behind the proxy {ip} share one counter of `{self.api}`: {advice}")
        return check.verdict

    async def _pass_on_outage(self, client: AsyncClient, why: Exception) -> None:
        """Tell a new client about the current outage, so that its request does not wait for the full timeout.

        This matters for test clients, which may create an event loop for each request. A probe periodically gets the
        full timeout, because otherwise the recovery of a slow server would never be detected.
        """
        now = time.monotonic()
        is_due = 0 < self._glances_since <= now - PERIOD
        if is_due or not self._glances_since:
            self._glances_since = now
        await client._begin_down(why, self._timeout if is_due else min(GLANCE, self._timeout))

    async def check(
        self,
        client: AsyncClient,
        scope: Mapping[str, Any],
        attributes: dict[str, Any],
        costs: Amounts,
        *,
        can_wait: bool,
        readings: paths.Readings = None,
        on_wait: OnWait = None,
    ) -> Verdict:
        """Send a CHECK and return the verdict. Errors are converted to verdicts too.

        The request parts that the policy reads are copied from `scope` into `attributes`, so that a later report
        includes the same parts. If the check begins to wait for a permit, `on_wait` gets the waiter, and should stop it
        when the caller disconnects.
        """
        flags = NUMBERS | RENDERED | (CAN_WAIT if can_wait else 0)
        if readings:
            await self._choose_path(client, scope, attributes, readings)
        as_text = dots_as_text(attributes.get("path"))
        hides_limit = as_text and not await self._is_unmatched(client, scope, attributes | {"path": as_text})

        def request(handle: Handle) -> Request[Verdict]:
            if handle.reads_parts:
                add_parts(attributes, scope, handle.attributes)
            if hides_limit and "path" in handle.attributes:
                raise ValueError("a segment `.` or `..` of the path may hide a limit")
            if readings and "," in scope.get("HTTP_SCRIPT_NAME", ""):
                raise ValueError("the request has several headers `SCRIPT_NAME`")
            head, tail = requests.check_body(handle, attributes, costs)
            return Request(requests.CHECK, lambda reader: Verdict.read(reader, handle), head, tail, flags)

        try:
            verdict = await client._perform(self.api, request)
        except Queued as queued:
            waiter = Waiter(client, self.api, request, queued)
            if on_wait:
                on_wait(waiter)
            verdict = await waiter.decide()
            if not waiter.has_decision:
                return verdict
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
        """Report the response status to the server. Errors are logged, not raised."""
        answered = {**attributes, "status": status}
        try:
            await client._perform(self.api, lambda handle: requests.report(handle, answered, costs))
        except (Error, ValueError, TypeError) as error:
            self._log.warn("report", f"could not send a report for `{self.api}`: {error}")

    async def _peek(self, client: AsyncClient, scope: Mapping[str, Any], attributes: dict[str, Any]) -> Answer:
        def request(handle: Handle) -> Request[Answer]:
            add_parts(attributes, scope, handle.attributes)
            return requests.peek(handle, attributes, {}, NUMBERS)

        return await client._perform(self.api, request)

    async def _is_unmatched(self, client: AsyncClient, scope: Mapping[str, Any], attributes: dict[str, Any]) -> bool:
        """Return whether the server confirms that no limit or rule in the policy matches the request."""
        try:
            return (await self._peek(client, scope, attributes)).unmatched
        except Error, ValueError, TypeError:
            return False  # The check will hit the same error, or be rejected because of its path.

    async def _choose_path(
        self, client: AsyncClient, scope: Mapping[str, Any], attributes: dict[str, Any], readings: tuple[bytes, bytes]
    ) -> None:
        """Set the `path` attribute to the path without its prefix, unless the policy is stricter with the prefix."""

        async def peek(path: bytes) -> Answer | None:
            try:
                return await self._peek(client, scope, attributes | {"path": dots_as_text(path) or path})
            except Refused as refused:
                if refused.code != Code.BAD_ATTRIBUTE:
                    raise
                return None

        bare, prefixed = map(sendable_path, readings)
        try:
            without, with_prefix = await asyncio.gather(peek(bare), peek(prefixed))
            attributes["path"] = prefixed if paths.is_stricter(with_prefix, without) else bare
        except (Error, ValueError, TypeError) as error:
            self._log.warn("prefix", f"could not ask about a path's prefix, so it counts as it was sent: {error}")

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
    """A concurrency permit that is renewed until `release` is called or `has_left` reports a disconnect.

    A forked child neither renews nor releases the permit.
    """

    def __init__(self, client: AsyncClient, permit: Lease, has_left: Callable[[], bool] | None = None) -> None:
        self._client, self._id, self._is_held = client, permit.id, True
        self._pause = min(max(permit.expires_after / 3, RENEW_PAUSE_MIN), RENEW_PAUSE_MAX)
        self._loop, self._process = asyncio.get_running_loop(), forks.current_process()
        self._timer = self._loop.call_later(self._pause, self._renew)
        if has_left:
            self._watch(has_left)

    def release(self) -> None:
        """Release the permit in the background. This method is idempotent."""
        if self._is_held and self._process == forks.current_process():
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

        if self._process == forks.current_process():
            self._client._spawn(renew())


def abandoned() -> Verdict:
    """Return the 503 response for a caller that disconnected during a delay or a wait for a permit.

    A response is needed because the caller may have only half-closed the connection, and may still be reading.
    """
    return _plain(503, None, "Service Unavailable")


def too_large() -> Verdict:
    """Return the 413 response for a body that is too large to buffer."""
    return _plain(413, None, "Content Too Large")


def merge(attributes: dict[str, Any], given: Attributes | None) -> None:
    """Copy the `attributes` callback's result into `attributes`, skipping values that are None.

    Header bytes that are not valid UTF-8 are restored unchanged.
    """
    for name, value in (given or {}).items():
        if isinstance(value, str) and not value.isascii():
            try:
                value = value.encode(errors="surrogateescape")
            except UnicodeEncodeError:
                pass  # If the policy reads this attribute, the check fails with the same error.
        if value is not None:
            attributes[name] = value


def _plain(status: int, handle: Handle | None, text: str) -> Verdict:
    headers = [(name.encode(), _header_value(value)) for name, value in handle.static_headers] if handle else []
    return Verdict.refusal(status, headers, b"text/plain; charset=utf-8", f"{text}\n".encode())


def _header_value(value: bytes) -> bytes:
    """Replace control characters and strip surrounding whitespace, both of which web servers reject.

    Header values need sanitizing because they can echo the caller's input.
    """
    return _CONTROL.sub(b" ", value).strip()


def given_costs(costs: Amounts | None) -> Amounts:
    """Return the `costs` callback's result without the meters whose value is None."""
    return {meter: cost for meter, cost in (costs or {}).items() if cost is not None}
