"""Rate-limiting middleware for Django's `MIDDLEWARE` setting.

The middleware also applies to requests from Django's test clients. See the package's README for an example.
"""

import asyncio
import functools
import inspect
from collections.abc import Callable, Mapping
from typing import Any

from asgiref.sync import async_to_sync, iscoroutinefunction, markcoroutinefunction, sync_to_async
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured, MiddlewareNotUsed
from django.http import HttpRequest
from django.utils.module_loading import import_string

from ..routes.django import _AsyncPassage, _denial, _described, _follow
from ..switches import is_off, server_for_tests
from ..wsgi import WSGIMiddleware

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
