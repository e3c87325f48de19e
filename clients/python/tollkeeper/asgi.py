"""The middleware for ASGI applications, such as FastAPI, Starlette and Django."""

from __future__ import annotations

import asyncio
import inspect
import logging
import time
from collections import deque
from collections.abc import Awaitable, Callable, MutableMapping
from typing import Any

from .client import AsyncClient
from .gate import DELAYED_MAX, Gate, HeldPermit, Servers, Tls, Verdict, WhenUnavailable, given_costs, merge
from .incoming import HTTPRequest
from .requests import Amounts, Attributes

# The middleware stops reading ahead when the application has this much of a body left to read.
READ_AHEAD_BYTES_MAX = 262_144
# What a message counts for besides its body, so that empty ones are bounded too.
MESSAGE_BYTES = 256

Message = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]
App = Callable[[Message, Receive, Send], Awaitable[None]]

# The messages that begin a response, and the status of those that name none.
_HEADS = {"http.response.start": 200, "websocket.http.response.start": 200, "websocket.accept": 101}
_BODIES = ("http.response.body", "http.response.pathsend", "http.response.zerocopysend", "websocket.http.response.body")


class ASGIMiddleware:
    """Checks each request and each WebSocket handshake. The package's README explains the settings."""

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
    ) -> None:
        self.app, self._attributes, self._costs = app, attributes, costs
        self._clients: dict[asyncio.AbstractEventLoop, AsyncClient] = {}
        self._wrong_settings: Exception | None = None
        try:
            functions = {"attributes": attributes, "costs": costs}
            self._gate = Gate(api, servers, timeout, token, tls, when_unavailable, log, functions)
        except (ValueError, TypeError, OSError) as error:
            # Starlette builds its middleware in the lifespan call. A server would take an exception
            # there for a lack of lifespan support, and start all the same.
            if all(frame.function != "build_middleware_stack" for frame in inspect.stack(0)):
                raise
            self._wrong_settings = error

    async def __call__(self, scope: Message, receive: Receive, send: Send) -> None:
        if self._wrong_settings:
            if scope["type"] == "lifespan":
                await receive()
                await send({"type": "lifespan.startup.failed", "message": f"tollkeeper: {self._wrong_settings}"})
            raise self._wrong_settings.with_traceback(None)
        if scope["type"] == "lifespan":
            return await self._lifespan(scope, receive, send)
        if scope["type"] not in ("http", "websocket"):
            return await self.app(scope, receive, send)

        caller = scope.get("client")
        request = HTTPRequest(scope, scope.get("method", "GET"), _path(scope), caller[0] if caller else None)
        attributes = request.attributes()
        if self._attributes:
            merge(attributes, await _result(self._attributes(request)))
        costs = given_costs(await _result(self._costs(request))) if self._costs else {}
        client = self._client()
        permit: HeldPermit | None = None
        inbox: _Inbox | None = None
        can_wait = self._gate.places.take(DELAYED_MAX)
        try:
            try:
                verdict = await self._gate.check(client, scope, attributes, costs, can_wait=can_wait)
                permit = HeldPermit(client, verdict.permit) if verdict.permit else None
                if permit or verdict.due_at:
                    inbox = _Inbox(scope, receive, permit.release if permit else lambda: None)
                    receive = inbox.receive
                    if verdict.due_at and not await inbox.stays_until(verdict.due_at):
                        return
            finally:
                if can_wait:
                    self._gate.places.free()
            if not verdict.passes:
                return await _refuse(scope, receive, send, verdict)
            if permit or verdict.wants_report:
                return await self._follow(scope, receive, send, client, verdict, permit, attributes, costs)

            def send_with_headers(message: Message) -> Awaitable[None]:
                return send(_with_headers(message, verdict))

            await self.app(scope, receive, send_with_headers)
        finally:
            if permit:
                permit.release()
            if inbox:
                inbox.close()

    async def _follow(
        self,
        scope: Message,
        receive: Receive,
        send: Send,
        client: AsyncClient,
        verdict: Verdict,
        permit: HeldPermit | None,
        attributes: Attributes,
        costs: Amounts,
    ) -> None:
        """Calls the application for a request that holds a permit or needs a report."""

        async def report(status: int) -> None:
            if verdict.wants_report:
                verdict.wants_report = False
                reporting = client._spawn(self._gate.report(client, attributes, costs, status))
                # The caller's next request may go to another process, so the report must have counted by then.
                if verdict.is_decided:
                    await asyncio.shield(reporting)

        async def send_and_follow(message: Message) -> None:
            kind = message["type"]
            if kind in _HEADS or kind == "websocket.close":
                await report(message.get("status", _HEADS.get(kind, 403)))
            await send(_with_headers(message, verdict))
            if permit and (kind == "websocket.close" or (kind in _BODIES and not message.get("more_body"))):
                permit.release()

        try:
            await self.app(scope, receive, send_and_follow)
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
        """Each event loop has its own client, and so has each process that a server forks."""
        loop = asyncio.get_running_loop()
        if loop not in self._clients:
            for other in list(self._clients):
                if other.is_closed():
                    self._clients.pop(other, None)
            self._clients[loop] = self._gate.new_client()
            self._clients[loop]._start_on(loop)
        return self._clients[loop]


class _Inbox:
    """Receives ahead of the application, which is the only way to notice that the caller has left."""

    def __init__(self, scope: Message, receive: Receive, on_leave: Callable[[], None]) -> None:
        self._receive, self._on_leave = receive, on_leave
        self._messages: deque[Message] = deque()
        self._bytes = 0
        self._last: Message | Exception | None = None
        self._arrived, self._has_room = asyncio.Event(), asyncio.Event()
        # The first read makes the server send `100 Continue`. That is for the application to decide.
        if all(name != b"expect" for name, _ in scope["headers"]):
            self._has_room.set()
        self._reading = asyncio.create_task(self._read())

    async def receive(self) -> Message:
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
        self._bytes -= _size(message)
        if self._bytes < READ_AHEAD_BYTES_MAX:
            self._has_room.set()
        return message

    async def stays_until(self, due_at: float) -> bool:
        """Waits, and returns False as soon as the caller has left. A timer can fire early, so the clock decides."""
        while not self._reading.done() and (left := due_at - time.monotonic()) > 0:
            await asyncio.wait([self._reading], timeout=left)
        return not self._reading.done()

    def close(self) -> None:
        self._reading.cancel()

    async def _read(self) -> None:
        try:
            while await self._has_room.wait():
                message = await self._receive()
                if message["type"] in ("http.disconnect", "websocket.disconnect"):
                    self._last = message
                    return self._on_leave()
                self._messages.append(message)
                self._bytes += _size(message)
                self._arrived.set()
                if self._bytes >= READ_AHEAD_BYTES_MAX:
                    self._has_room.clear()
        except Exception as error:  # noqa: BLE001 (the application gets it from `receive`)
            self._last = error
        finally:
            self._arrived.set()


def _size(message: Message) -> int:
    return MESSAGE_BYTES + len(message.get("body") or message.get("bytes") or message.get("text") or "")


def _path(scope: Message) -> bytes:
    # Starlette's routes also match with a line feed at the end, and with or without the root path.
    path: str = scope["path"].removesuffix("\n")
    root: str = scope.get("root_path", "").rstrip("/")
    if root and not f"{path}/".startswith(f"{root}/"):
        path = root + path
    return path.encode(errors="replace")


async def _result(value: Any) -> Any:
    return await value if type(value) is not dict and inspect.isawaitable(value) else value


def _with_headers(message: Message, verdict: Verdict) -> Message:
    """A header that the application has set itself stays as it is."""
    if message["type"] not in _HEADS or not verdict.headers:
        return message
    headers = list(message.get("headers") or ())
    own = {name.lower() for name, _ in headers}
    headers += [(lower, value) for name, value in verdict.headers if (lower := name.lower()) not in own]
    return {**message, "headers": headers}


async def _refuse(scope: Message, receive: Receive, send: Send, verdict: Verdict) -> None:
    kind = "http.response"
    if scope["type"] == "websocket":
        kind = "websocket.http.response"
        if (await receive())["type"] != "websocket.connect":
            return
        if kind not in (scope.get("extensions") or {}):
            return await send({"type": "websocket.close", "code": 1008})
    await send(_with_headers({"type": f"{kind}.start", "status": verdict.status}, verdict))
    await send({"type": f"{kind}.body", "body": verdict.body})
