"""Rate-limiting middleware for ASGI applications, such as FastAPI, Starlette and Django."""

import asyncio
import inspect
import logging
import time
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Any

from . import forks, paths
from .answers import Answer
from .body import BodyTooLarge, KeptMessages, Message, Receive, size_of
from .client import AsyncClient
from .credentials import File
from .gate import DELAYED_MAX, Check, Fields, Gate, HeldPermit, Servers, Tls, Verdict, WhenUnavailable, too_large
from .incoming import HTTPRequest
from .requests import Amounts, Attributes
from .waits import Waiter

# Read-ahead pauses once this many bytes are buffered for the application.
READ_AHEAD_BYTES_MAX = 262_144

Send = Callable[[Message], Awaitable[None]]
App = Callable[[Message, Receive, Send], Awaitable[None]]

# The message types that start a response, each with the status to assume if the message has none.
_HEADS = {"http.response.start": 200, "websocket.http.response.start": 200, "websocket.accept": 101}
_BODIES = ("http.response.body", "http.response.pathsend", "http.response.zerocopysend", "websocket.http.response.body")


class ASGIMiddleware:
    """ASGI middleware that checks each HTTP request and WebSocket handshake against a Tollkeeper policy."""

    def __init__(
        self,
        app: App,
        api: str,
        *,
        attributes: Callable[[HTTPRequest], Attributes | Awaitable[Attributes]] | None = None,
        costs: Callable[[HTTPRequest], Amounts | Awaitable[Amounts]] | None = None,
        servers: Servers = "127.0.0.1:7440",
        timeout: float = 2.0,
        token: str | None = None,
        tls: Tls = None,
        when_unavailable: WhenUnavailable = "allow",
        log: logging.Logger | None = None,
        token_file: File | None = None,
        on_denied: Callable[[HTTPRequest, Answer], Any] | None = None,
        prefer_leader: bool = True,
    ) -> None:
        """Wrap `app` with the limits of `api`, which is `API` or `API/CLASS`.

        The arguments are those of `WSGIMiddleware`, except that there is no `max_delayed` and the callbacks may be
        async. The package's README describes each setting.

        Invalid settings raise `ValueError`, `TypeError` or `OSError`. If Starlette constructs the middleware, the error
        is deferred, and fails the application's startup.
        """
        self.app, self._attributes, self._costs, self._on_denied = app, attributes, costs, on_denied
        root = getattr(app, "root_path", "")
        self._own_root = root if isinstance(root, str) else ""
        self._clients: dict[asyncio.AbstractEventLoop, AsyncClient] = {}
        self._wrong_settings: Exception | None = None
        try:
            functions = {"attributes": attributes, "costs": costs, "on_denied": on_denied}
            self._gate = Gate(
                api, servers, timeout, token, tls, when_unavailable, log, functions, token_file, prefer_leader
            )
        except (ValueError, TypeError, OSError) as error:
            # Starlette constructs middleware during the lifespan call. The web server would interpret an exception
            # there as missing lifespan support, and start anyway.
            if all(frame.function != "build_middleware_stack" for frame in inspect.stack(0)):
                raise
            self._wrong_settings = error

    async def __call__(self, scope: Message, receive: Receive, send: Send) -> None:
        """Handle one ASGI connection."""
        if self._wrong_settings:
            if scope["type"] == "lifespan":
                await receive()
                await send({"type": "lifespan.startup.failed", "message": f"tollkeeper: {self._wrong_settings}"})
            raise self._wrong_settings.with_traceback(None)
        if self._gate.is_off or scope["type"] not in ("http", "websocket", "lifespan"):
            return await self.app(scope, receive, send)
        if scope["type"] == "lifespan":
            return await self._lifespan(scope, receive, send)

        given: Any = None
        costs = None
        request = self._request(scope, receive)
        if self._attributes or self._costs:
            kept = KeptMessages(receive)
            request.receive = kept.receive
            try:
                given = self._attributes(request) if self._attributes else None
                given = given if type(given) is dict else await _result(given)
                if self._costs:
                    kept.rewind()
                    costs = await _result(self._costs(request))
            except BodyTooLarge:
                return await _refuse(scope, receive, send, too_large())
            kept.keeps = False
            receive = kept.receive if kept.rewind() else receive
        await self._serve(request, receive, send, self.app, given, costs)

    def _request(self, scope: Message, receive: Receive) -> HTTPRequest:
        caller, (path, readings) = scope.get("client"), paths.of_asgi(scope, self._own_root)
        request = HTTPRequest(scope, scope.get("method", "GET"), path, caller[0] if caller else None, readings)
        request.receive = receive
        return request

    async def _serve(
        self,
        request: HTTPRequest,
        receive: Receive,
        send: Send,
        app: App,
        given: Attributes | None,
        costs: Amounts | None,
    ) -> None:
        """Check the request, and call `app` if the request is allowed."""
        scope, check = request.scope, self._gate.begin(request, given, costs)
        if check.is_repeated:
            check.close()
            return await app(scope, receive, send)
        client = self._client()
        permit: HeldPermit | None = None
        inbox: _Inbox | None = None

        def on_wait(waiter: Waiter[Verdict]) -> None:
            nonlocal inbox
            inbox = _Inbox(scope, receive, waiter.stop)
            request.receive = inbox.receive

        can_wait = self._gate.places.take(DELAYED_MAX)
        try:
            try:
                verdict = await self._gate.admit(client, check, can_wait=can_wait, on_wait=on_wait)
                permit = HeldPermit(client, verdict.permit) if verdict.permit else None
                if inbox or permit or verdict.due_at:
                    is_late = inbox or verdict.due_at
                    inbox = inbox or _Inbox(scope, receive, lambda: None)
                    receive = inbox.receive
                    if permit:
                        inbox.on_leave = permit.release
                    if is_late and not await inbox.stays_until(verdict.due_at or 0):
                        return
            finally:
                if can_wait:
                    self._gate.places.free()
            if not verdict.passes:
                own = None
                if self._on_denied and (answer := verdict.answer) is not None:
                    own = await _result(self._on_denied(request, answer))
                if own is None or not callable(own):
                    return await _refuse(scope, receive, send, verdict if own is None else verdict.replaced_by(own))
                app = own
            if permit or verdict.wants_report:
                return await self._follow(check, receive, send, app, permit)
            headers = verdict.policy_headers()

            def send_with_headers(message: Message) -> Awaitable[None]:
                return send(_with_headers(message, headers))

            await app(scope, receive, send_with_headers)
        finally:
            check.close()
            if permit:
                permit.release()
            if inbox:
                inbox.close()

    async def _follow(self, check: Check, receive: Receive, send: Send, app: App, permit: HeldPermit | None) -> None:
        """Call `app` for a request that holds a permit or whose response status must be reported."""
        assert check.request and check.verdict
        scope, verdict, client = check.request.scope, check.verdict, self._client()
        process = client._process

        async def report(status: int) -> None:
            if verdict.wants_report and process == forks.current_process():
                verdict.wants_report = False
                reporting = client._spawn(self._gate.report(client, check.attributes, check.costs, status))
                # Wait until the report is counted, because the caller's next request may reach another process.
                if verdict.is_decided:
                    await asyncio.shield(reporting)

        async def send_and_follow(message: Message) -> None:
            kind = message["type"]
            if kind in _HEADS or kind == "websocket.close":
                await report(message.get("status", _HEADS.get(kind, 403)))
            await send(_with_headers(message, verdict.headers))
            if permit and (kind == "websocket.close" or (kind in _BODIES and not message.get("more_body"))):
                permit.release()

        try:
            await app(scope, receive, send_and_follow)
        except asyncio.CancelledError:
            verdict.is_decided = False
            await report(499)
            raise
        finally:
            if permit:
                permit.release()
            await report(500)

    async def _lifespan(self, scope: Message, receive: Receive, send: Send) -> None:
        async def send_and_follow(message: Message) -> None:
            if message["type"] == "lifespan.startup.complete":
                self._client()._refresh(self._gate.api)
            else:
                await self._client().close()
            await send(message)

        await self.app(scope, receive, send_and_follow)

    def _client(self) -> AsyncClient:
        """Return the running event loop's client. Loops and forked processes never share a connection or session."""
        loop = asyncio.get_running_loop()
        if loop not in self._clients:
            for other in list(self._clients):
                if other.is_closed():
                    self._clients.pop(other, None)
            self._clients[loop] = self._gate.new_client()
        client = self._clients[loop]
        client._use_running_loop()
        return client


class _Inbox:
    """A read-ahead buffer for ASGI messages. Reading ahead is the only way to detect a disconnect."""

    def __init__(self, scope: Message, receive: Receive, on_leave: Callable[[], None]) -> None:
        self._receive, self.on_leave = receive, on_leave
        self._messages: deque[Message] = deque()
        self._bytes = 0
        self._last: Message | Exception | None = None
        self._arrived, self._has_room = asyncio.Event(), asyncio.Event()
        # The first read makes the web server send `100 Continue`, so leave that read to the application.
        if all(name != b"expect" for name, _ in scope["headers"]):
            self._has_room.set()
        self._reading = asyncio.create_task(self._read())

    async def receive(self) -> Message:
        """Return the next message, in the order received."""
        while not self._messages:
            if isinstance(self._last, Exception):
                raise self._last
            if self._last:
                return self._last
            if self._reading.done():
                return await self._receive()
            self._has_room.set()
            self._arrived.clear()
            await self._arrived.wait()
        message = self._messages.popleft()
        self._bytes -= size_of(message)
        if self._bytes < READ_AHEAD_BYTES_MAX:
            self._has_room.set()
        return message

    async def stays_until(self, due_at: float) -> bool:
        """Wait until the monotonic time `due_at`. Return False as soon as the caller disconnects.

        Timers can fire early, so the clock is checked after each wait.
        """
        while not self._reading.done() and (left := due_at - time.monotonic()) > 0:
            await asyncio.wait([self._reading], timeout=left)
        return not self._reading.done()

    def close(self) -> None:
        """Stop reading ahead."""
        self._reading.cancel()

    async def _read(self) -> None:
        try:
            while await self._has_room.wait():
                message = await self._receive()
                if message["type"] in ("http.disconnect", "websocket.disconnect"):
                    self._last = message
                    return self.on_leave()
                self._messages.append(message)
                self._bytes += size_of(message)
                self._arrived.set()
                if self._bytes >= READ_AHEAD_BYTES_MAX:
                    self._has_room.clear()
        except Exception as error:  # noqa: BLE001 (`receive` re-raises the error in the application)
            self._last = error
        finally:
            self._arrived.set()


async def _result(value: Any) -> Any:
    return await value if type(value) is not dict and inspect.isawaitable(value) else value


def _with_headers(message: Message, added: Fields) -> Message:
    """Add headers to a message that starts a response. The application's own headers take precedence."""
    if message["type"] not in _HEADS or not added:
        return message
    headers, own = [*(message.get("headers") or ())], []
    for name, _ in headers:
        own.append(name.lower())
    for name, value in added:
        if (name := name.lower()) not in own:
            headers.append((name, value))
    return {**message, "headers": headers}


async def _refuse(scope: Message, receive: Receive, send: Send, verdict: Verdict) -> None:
    kind = "http.response"
    if scope["type"] == "websocket":
        kind = "websocket.http.response"
        if (await receive())["type"] != "websocket.connect":
            return
        if kind not in (scope.get("extensions") or {}):
            return await send({"type": "websocket.close", "code": 1008})
    await send(_with_headers({"type": f"{kind}.start", "status": verdict.status}, verdict.headers))
    await send({"type": f"{kind}.body", "body": verdict.body})
