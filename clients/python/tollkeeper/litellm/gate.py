"""ASGI middleware in front of all the proxy's routes.

LiteLLM's hooks are not sufficient: some routes call no hook, and no hook runs at the end of every request.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from dataclasses import dataclass, field
from http import HTTPStatus
from typing import Any

from fastapi.responses import JSONResponse
from fastapi.routing import iter_route_contexts

from . import catalog, upstream
from .call import Bill, log
from .streams import Transcript
from .usage import Data

Receive = Callable[[], Awaitable[Any]]
Send = Callable[[Any], Awaitable[None]]

POLICY_VIOLATION = 1008


@dataclass
class Rejection:
    """An error response that the gate sends instead of the route's response."""

    status: int
    kind: str
    message: str
    headers: dict[str, str] = field(default_factory=dict)


@dataclass
class Exchange:
    """The state of one HTTP request or WebSocket connection."""

    kind: str
    scope: Data
    server_receive: Receive
    server_send: Send
    bill: Bill | None = None
    status: int | None = None
    is_stream: bool = False
    denial_headers: dict[str, str] = field(default_factory=dict)
    transcript: Transcript = field(default_factory=Transcript)
    ended: asyncio.Event = field(default_factory=asyncio.Event)
    key: Any = None  # Set once LiteLLM has authorized the caller.
    # Checks an unmetered route that is about to respond and has not been checked yet.
    late_check: Check | None = None
    rejection: Rejection | None = None

    def sent_fields(self, data: Data) -> Data:
        """Return the fields of `data` that came from the caller, rather than from LiteLLM or its config."""
        names, _ = self.scope.get("parsed_body") or (data.get("proxy_server_request", {}).get("body") or (), None)
        return {name: data[name] for name in names if name in data}

    async def receive(self) -> Any:
        """Receive an ASGI message, withholding a disconnect until a metered call ends.

        Otherwise LiteLLM would abort the stream, and the usage arrives only at the end of the stream.
        """
        message = await self.server_receive()
        if message["type"] == "http.disconnect" and self._must_finish():
            await self.ended.wait()
        return message

    async def send(self, message: Any) -> None:
        """Forward an ASGI message, recording the status and streamed text. Drop the message after a rejection."""
        is_accepted = message["type"] == "websocket.accept"
        if self.late_check and (is_accepted or message.get("status", HTTPStatus.BAD_REQUEST) < HTTPStatus.BAD_REQUEST):
            await self.late_check(self)
        if self.rejection:
            return

        if message["type"] == "http.response.start":
            self._begin_response(message)
        elif is_accepted:
            self.status = HTTPStatus.SWITCHING_PROTOCOLS
        elif self.is_stream and self.kind == catalog.METERED:
            self.transcript.feed(message.get("body", b""))

        try:
            await self.server_send(message)
        except OSError:
            if not self._must_finish():
                raise

    def _begin_response(self, message: Data) -> None:
        headers = dict(message.get("headers", ()))
        self.status = message["status"]
        self.is_stream = b"event-stream" in headers.get(b"content-type", b"")

        limit_headers = self.denial_headers if message["status"] >= 400 else {}
        if catalog.is_unmetered(self.kind) and self.bill and self.bill.call:
            limit_headers = self.bill.call.reservation.answer.response.headers
        if limit_headers:
            ours = [(name.lower().encode(), value.encode()) for name, value in limit_headers.items()]
            message["headers"] = [*message.get("headers", ()), *(pair for pair in ours if pair[0] not in headers)]

    def _must_finish(self) -> bool:
        return self.kind == catalog.METERED and self.bill is not None and "disconnect" not in catalog.UNMETERED


Check = Callable[[Exchange], Awaitable[None]]

# A context variable is used instead of a map by call id, because callers can choose the call id and could cancel each
# other's reservations.
exchanges: ContextVar[Exchange | None] = ContextVar("tollkeeper_exchange", default=None)


class Gate:
    """ASGI middleware that classifies each request, and settles the request's reservation at the end."""

    def __init__(self, router: Any, late_check: Check | None = None) -> None:
        self._router = router
        self._late_check = late_check
        self._inner = router.middleware_stack

    async def __call__(self, scope: Data, receive: Receive, send: Send) -> None:
        if scope["type"] == "lifespan":
            await self._inner(scope, receive, send)
            return

        exchange = Exchange(self._kind(scope), scope, receive, send)
        if catalog.is_unmetered(exchange.kind):
            exchange.late_check = self._late_check
            if not self._late_check and exchange.kind not in catalog.UNMETERED:
                await _reject(exchange, Rejection(403, "permission_error", str(catalog.Unmeterable(exchange.kind))))
                return

        token = exchanges.set(exchange)
        try:
            try:
                await self._inner(scope, exchange.receive, exchange.send)
            except Exception:
                # Routes convert a rejection to their own errors, which lose the rejection's status and headers.
                if not exchange.rejection:
                    raise
            if exchange.rejection:
                await _reject(exchange, exchange.rejection)
        finally:
            exchange.ended.set()
            exchanges.reset(token)
            if exchange.bill:
                await asyncio.shield(exchange.bill.close(exchange.transcript, exchange.status))
            elif exchange.kind == catalog.METERED and exchange.status == HTTPStatus.OK:
                log.warning("a call of %r was served without a reservation, so it is free", scope["path"])

    def _kind(self, scope: Data) -> str:
        probes = [dict(scope)]
        if scope.get("method") == "HEAD":
            probes.append(scope | {"method": "GET"})

        for probe in probes:
            for route in iter_route_contexts(self._router.routes):
                match, _ = route.matches(probe)
                if match.name == "FULL":
                    return catalog.kind_of_route(route)
        return catalog.FREE


def install(router: Any, late_check: Check | None = None) -> None:
    """Install the gate in `router`. This function is idempotent.

    LiteLLM loads callbacks during startup, when middleware can still be added to the router but not to the application.
    Without `late_check`, the gate rejects all unmetered routes that TOLLKEEPER_UNMETERED does not list.
    """
    if not isinstance(router.middleware_stack, Gate):
        router.middleware_stack = Gate(router, late_check)
        upstream.watch(_begin_reply)


def _begin_reply() -> upstream.Reply | None:
    exchange = exchanges.get()
    return exchange.bill.begin_reply() if exchange and exchange.bill else None


async def _reject(exchange: Exchange, rejection: Rejection) -> None:
    scope, send = exchange.scope, exchange.server_send
    is_http = scope["type"] == "http"
    if exchange.status is None and (is_http or "websocket.http.response" in scope.get("extensions", {})):
        error = {"message": rejection.message, "type": rejection.kind, "param": None, "code": str(rejection.status)}
        await JSONResponse({"error": error}, rejection.status, rejection.headers)(scope, exchange.receive, send)
    elif not is_http:
        await send({"type": "websocket.close", "code": POLICY_VIOLATION, "reason": rejection.kind})
