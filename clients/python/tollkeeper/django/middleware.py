"""Rate-limiting middleware for Django's `MIDDLEWARE` setting.

The middleware also applies to requests from Django's test clients. See the package's README for an example.
"""

from __future__ import annotations

import asyncio
import copy
import functools
import inspect
import time
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from typing import Any

from asgiref.sync import async_to_sync, iscoroutinefunction, markcoroutinefunction, sync_to_async
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured, MiddlewareNotUsed
from django.http import HttpRequest
from django.utils.module_loading import import_string

from .. import forks
from ..gate import DELAYED_MAX, Check, HeldPermit, Verdict
from ..routes.django import _denial, _described, _follow
from ..switches import is_off, server_for_tests
from ..waits import Waiter
from ..wsgi import Passage, WSGIMiddleware

__all__ = ["Middleware"]

_FUNCTIONS = ("attributes", "costs", "on_denied")
_KEYS = [name for name in inspect.signature(WSGIMiddleware).parameters if name != "app"]
_CALLER_LEFT = 499


class Middleware:
    """Django middleware that checks each request against a Tollkeeper policy, under WSGI or ASGI.

    The `TOLLKEEPER` setting is a dict of `WSGIMiddleware` arguments. The `attributes`, `costs` and `on_denied`
    callbacks receive Django's request. Each callback may be async, and may be given as a dotted import path.
    """

    sync_capable = async_capable = True

    def __init__(self, get_response: Callable[[HttpRequest], Any]) -> None:
        """Read `settings.TOLLKEEPER`, and raise ImproperlyConfigured if the settings are invalid."""
        self.get_response, self._is_async = get_response, iscoroutinefunction(get_response)
        try:
            options = _options()
            functions = [_function(name, options.pop(name, None), self._is_async) for name in _FUNCTIONS]
            self._core = _shared_core((server_for_tests(), is_off()), **options)
        except (ValueError, TypeError, OSError, ImportError) as error:
            raise ImproperlyConfigured(f"settings.TOLLKEEPER: {error}") from error
        self._attributes, self._costs, self._on_denied = functions
        if self._core._gate.is_off:
            raise MiddlewareNotUsed
        if self._is_async:
            markcoroutinefunction(self)

    def __call__(self, request: HttpRequest) -> Any:
        """Check `request`, and return the view's response or a denial. In async mode, return a coroutine."""
        return self._serve_async(request) if self._is_async else self._serve(request)

    def _serve(self, request: HttpRequest) -> Any:
        given = self._attributes(request) if self._attributes else None
        costs = self._costs(request) if self._costs else None
        passage = self._core._admit(_described(request), given, costs)
        if not passage.verdict.passes:
            if self._on_denied and (answer := passage.verdict.answer) is not None:
                return _denial(request, passage, _rendered(self._on_denied(request, answer)))
            return _denial(request, passage, None)
        try:
            return _follow(request, passage, self.get_response(request))
        except BaseException:
            passage.end(500)
            raise

    async def _serve_async(self, request: HttpRequest) -> Any:
        given = await self._attributes(request) if self._attributes else None
        costs = await self._costs(request) if self._costs else None
        passage = _AsyncPassage(self._core, self._core._gate.begin(_described(request), given, costs))
        try:
            await passage.admit()
            if not passage.verdict.passes:
                if self._on_denied and (answer := passage.verdict.answer) is not None:
                    return _denial(
                        request, passage, await sync_to_async(_rendered)(await self._on_denied(request, answer))
                    )
                return _denial(request, passage, None)
            response = await self.get_response(request)
            await passage.report_and_wait(response.status_code)
            return _follow(request, passage, response)
        except BaseException as error:
            passage.end(_CALLER_LEFT if isinstance(error, asyncio.CancelledError) else 500)
            raise


class _AsyncPassage(Passage):
    """A non-blocking `Passage`.

    The client runs in the `WSGIMiddleware`'s background thread, because Django may close a request's event loop before
    the response is complete.
    """

    def __init__(self, core: WSGIMiddleware, check: Check) -> None:
        super().__init__(check, Verdict(True, []))
        self._thread = core._thread()
        self._max_delayed = DELAYED_MAX if core._max_delayed is None else core._max_delayed
        # These three fields are accessed only from the client's thread.
        self._permit: HeldPermit | None = None
        self._waiter: Waiter[Verdict] | None = None
        self._has_ended = False

    async def admit(self) -> None:
        """Check the request, and wait for any delay. Django cancels this coroutine if the caller disconnects."""
        if self.check.is_repeated:
            return
        places = self.check.gate.places
        can_wait = places.take(self._max_delayed)
        self.release = functools.partial(self._thread.call_soon, self._release)
        try:
            # A disconnect closes the check, so the client's thread needs a copy.
            deciding = self._thread.submit(self._decide(copy.copy(self.check), can_wait))
            self.verdict = self.check.verdict = await asyncio.shield(asyncio.wrap_future(deciding))
            while self.verdict.due_at and (left := self.verdict.due_at - time.monotonic()) > 0:
                await asyncio.sleep(left)
        finally:
            if can_wait:
                places.free()
        if not self.verdict.permit:
            self.release = None
        if self.verdict.wants_report:
            self.send_report = self._start_report

    async def report_and_wait(self, status: int) -> None:
        """Report `status` and wait until the report is counted. Do nothing if the request failed open.

        Waiting is necessary because the caller's next request may reach another process.
        """
        if self.send_report and self.verdict.is_decided and self._process == forks.current_process():
            self.send_report = None
            await asyncio.shield(asyncio.wrap_future(self._start_report(status)))

    async def _decide(self, check: Check, can_wait: bool) -> Verdict:
        verdict = await check.gate.admit(self._thread.client, check, can_wait=can_wait, on_wait=self._on_wait)
        if verdict.permit:
            self._permit = HeldPermit(self._thread.client, verdict.permit)
            if self._has_ended:
                self._permit.release()
        return verdict

    def _on_wait(self, waiter: Waiter[Verdict]) -> None:
        self._waiter = waiter
        if self._has_ended:
            waiter.stop()

    def _release(self) -> None:
        self._has_ended = True
        if self._waiter:
            self._waiter.stop()
        if self._permit:
            self._permit.release()

    def _start_report(self, status: int) -> Future[None]:
        client, check = self._thread.client, self.check
        return self._thread.submit(check.gate.report(client, check.attributes, check.costs, status))


def _options() -> dict[str, Any]:
    options = getattr(settings, "TOLLKEEPER", None)
    if not isinstance(options, Mapping) or "api" not in options:
        raise ValueError('it must be a dict that names an API of the policy, such as {"api": "shop"}')
    for key in options:
        if key not in _KEYS:
            raise ValueError(f"{key!r} is none of {', '.join(_KEYS)}")
    return {key: tuple(value) if isinstance(value, list) else value for key, value in options.items()}


@functools.lru_cache(maxsize=8, typed=True)
def _shared_core(_switches: object, **options: Any) -> WSGIMiddleware:
    """Return a cached `WSGIMiddleware` for the given settings.

    Each Django test client constructs a new `Middleware`. The cache lets these instances share one connection and the
    outage state.
    """
    return WSGIMiddleware(lambda *_: (), **options)


def _function(name: str, given: Any, is_async: bool) -> Callable[..., Any] | None:
    """Resolve a callback, and adapt the callback to the middleware's sync or async mode.

    A sync callback must not run on an event loop, because it may query the database, as `request.user` does.
    """
    if given is None:
        return None
    function: Callable[..., Any] = import_string(given) if isinstance(given, str) else given
    if not callable(function):
        raise TypeError(f"`{name}` must be a function of a request or its dotted path, but is {given!r}")
    if iscoroutinefunction(function) == is_async:
        return function
    adapted: Callable[..., Any] = sync_to_async(function) if is_async else async_to_sync(function)
    return adapted


def _rendered(response: Any) -> Any:
    """Render a `TemplateResponse`. Django does so automatically only for responses that a view returns."""
    return response.render() if hasattr(response, "render") else response
