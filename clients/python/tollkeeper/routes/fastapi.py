"""A dependency that rate-limits individual FastAPI routes. See the package's README for an example."""

import asyncio
import inspect
from collections.abc import Callable
from typing import Any

from fastapi import Depends, HTTPException
from fastapi.requests import HTTPConnection, Request

from ..asgi import App, ASGIMiddleware, Send
from ..body import Message, Receive

_RELAY = "tollkeeper.relay"


class RouteLimits:
    """ASGI middleware that gives each `limit` dependency access to the response.

    FastAPI dependencies cannot observe the response on their own. Add this middleware once, with
    `app.add_middleware(RouteLimits)`.
    """

    def __init__(self, app: App) -> None:
        self.app = app

    async def __call__(self, scope: Message, receive: Receive, send: Send) -> None:
        """Run the application, and wait for the request's checks to finish."""
        relay = scope[_RELAY] = _Relay(receive, send)
        try:
            await self.app(scope, lambda: relay.receive(), lambda message: relay.send(message))
        finally:
            relay.has_ended.set()
            await asyncio.gather(*relay.checks, return_exceptions=True)


class _Relay:
    """The `receive` and `send` between the application and the web server, which each passing check wraps."""

    def __init__(self, receive: Receive, send: Send) -> None:
        self.receive, self.send = receive, send
        self.has_ended = asyncio.Event()
        self.checks: list[asyncio.Task[None]] = []


def limit(
    api: str,
    *,
    attributes: Callable[..., Any] | None = None,
    costs: Callable[..., Any] | None = None,
    **settings: Any,
) -> Any:
    """Return a dependency that applies the limits of `api` to a FastAPI route.

    The application must have the `RouteLimits` middleware. `attributes` and `costs` are resolved as dependencies too,
    so they can depend on the authenticated user. `settings` are passed to `ASGIMiddleware`. Routes that use the same
    dependency object share one connection.
    """
    middleware = ASGIMiddleware(_discard, api, **settings)
    needs_attributes, needs_costs = Depends(_dependency(attributes)), Depends(_dependency(costs))

    async def check(connection: HTTPConnection, given: Any = needs_attributes, amounts: Any = needs_costs) -> None:
        if _RELAY not in connection.scope:
            raise RuntimeError("tollkeeper: a limit on a route needs `app.add_middleware(RouteLimits)`")
        relay: _Relay = connection.scope[_RELAY]
        passed = asyncio.get_running_loop().create_future()

        async def go_on(_: Message, receive: Receive, send: Send) -> None:
            relay.receive, relay.send = receive, send
            passed.set_result(None)
            await relay.has_ended.wait()

        request = middleware._request(connection.scope, relay.receive)
        checking = asyncio.create_task(middleware._serve(request, relay.receive, relay.send, go_on, given, amounts))
        relay.checks.append(checking)
        try:
            await asyncio.wait([checking, passed], return_when=asyncio.FIRST_COMPLETED)
        except asyncio.CancelledError:
            # `asyncio.wait` does not cancel the tasks that it waits for.
            checking.cancel()
            raise
        if not passed.done():
            checking.result()
            # The denial has already been sent. The exception only stops the route from running.
            relay.send = _discard
            raise HTTPException(429)

    return Depends(check)


def _dependency(function: Callable[..., Any] | None) -> Callable[..., Any]:
    """Adapt a callback for `Depends`, which would treat the argument of `lambda request: ...` as a query parameter."""

    async def of_request(request: Request) -> Any:
        result = function and function(request)
        return await result if inspect.isawaitable(result) else result

    async def nothing() -> None:
        return None

    if function is None:
        return nothing
    parameters = inspect.signature(function).parameters.values()
    is_bare = [each.annotation is each.empty and each.default is each.empty for each in parameters] == [True]
    return of_request if is_bare else function


async def _discard(*_: object) -> None:
    return None
