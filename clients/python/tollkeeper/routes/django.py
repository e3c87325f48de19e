"""A decorator that rate-limits individual Django views. See the package's README for an example."""

from __future__ import annotations

import asyncio
import functools
import weakref
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Any

from asgiref.sync import iscoroutinefunction, sync_to_async
from django.core.exceptions import BadRequest, PermissionDenied, SuspiciousOperation
from django.http import Http404, HttpRequest, HttpResponse

from .. import paths
from ..answers import Answer
from ..incoming import HTTPRequest
from ..requests import Amounts, Attributes
from ..wsgi import Passage, WSGIMiddleware, as_text

View = Callable[..., Any]

_STATUSES = {Http404: 404, PermissionDenied: 403, BadRequest: 400, SuspiciousOperation: 400}


def limit(
    api: str,
    *,
    attributes: Callable[[HttpRequest], Attributes] | None = None,
    costs: Callable[[HttpRequest], Amounts] | None = None,
    on_denied: Callable[[HttpRequest, Answer], Any] | None = None,
    **settings: Any,
) -> Callable[[View], View]:
    """Return a decorator that applies the limits of `api` to a sync or async Django view.

    The callbacks receive Django's request, and `on_denied` may return a custom response. `settings` are passed to
    `WSGIMiddleware`. Views that use the same decorator object share one connection.
    """
    middleware = WSGIMiddleware(lambda *_: (), api, **settings)

    def describe(request: HttpRequest) -> tuple[HTTPRequest, Attributes | None, Amounts | None]:
        return _described(request), attributes(request) if attributes else None, costs(request) if costs else None

    def deny(request: HttpRequest, passage: Passage) -> Any:
        verdict = passage.verdict
        own = on_denied(request, answer) if on_denied and (answer := verdict.answer) is not None else None
        return _denial(request, passage, own)

    def decorate(view: View) -> View:
        def limited(request: HttpRequest, *arguments: Any, **named: Any) -> Any:
            passage = middleware._admit(*describe(request))
            if not passage.verdict.passes:
                return deny(request, passage)
            try:
                return _follow(request, passage, view(request, *arguments, **named))
            except BaseException as error:
                passage.end(_status_of(error))
                raise

        async def limited_async(request: HttpRequest, *arguments: Any, **named: Any) -> Any:
            admitted: list[Passage] = []

            def admit() -> None:
                admitted.append(middleware._admit(*describe(request)))

            def end(status: int) -> None:
                for passage in admitted:
                    passage.end(status)

            # Django runs a request's sync code in one thread, so `end` waits for a cancelled step to finish.
            try:
                await sync_to_async(admit)()
                if not admitted[0].verdict.passes:
                    return await sync_to_async(deny)(request, admitted[0])
                return await sync_to_async(_follow)(request, admitted[0], await view(request, *arguments, **named))
            except BaseException as error:
                await sync_to_async(end)(_status_of(error))
                raise

        return functools.wraps(view)(limited_async if iscoroutinefunction(view) else limited)

    return decorate


def _described(request: HttpRequest) -> HTTPRequest:
    prefix, route = request.META.get("SCRIPT_NAME", "").encode(), request.path_info.encode()
    if paths.forced_script_name():
        path, readings = route, (route, prefix + route) if prefix else None
    else:
        path, readings = paths.of_wsgi(request.META, prefix, route)
    scope = getattr(request, "scope", request.META)
    return HTTPRequest(scope, request.method or "GET", path, request.META.get("REMOTE_ADDR"), readings)


def _denial(request: HttpRequest, passage: Passage, own: Any) -> Any:
    """Return the application's response `own` if there is one, or else the policy's denial response."""
    if own is not None:
        return _follow(request, passage, own)
    passage.check.close()
    denial = HttpResponse(passage.verdict.body, status=passage.verdict.status)
    del denial["Content-Type"]
    for name, value in as_text(passage.verdict.headers):
        denial[name] = value
    return denial


def _follow(request: HttpRequest, passage: Passage, response: Any) -> Any:
    for name, value in passage.headers_beside(response.headers):
        response[name] = value
    if not (response.streaming and passage.release):
        passage.end(response.status_code)
        return response
    passage.report(response.status_code)
    passage.check.close()
    # Django does not close a response if a middleware replaces it, or if the caller disconnects under ASGI.
    end = weakref.finalize(response, passage.end, response.status_code)
    response._resource_closers.append(end)
    if hasattr(request, "scope"):
        stream = _stream_async if getattr(response, "is_async", False) else _stream
        response.streaming_content = stream(response.streaming_content, end)
    return response


def _stream(chunks: Iterator[bytes], end: Callable[[], object]) -> Iterator[bytes]:
    try:
        yield from chunks
    finally:
        end()


async def _stream_async(chunks: AsyncIterator[bytes], end: Callable[[], object]) -> AsyncIterator[bytes]:
    # If the task is cancelled while sending a chunk, this generator is never resumed.
    if task := asyncio.current_task():
        task.add_done_callback(lambda done: done.cancelled() and end())
    try:
        async for chunk in chunks:
            yield chunk
    finally:
        end()


def _status_of(error: BaseException) -> int:
    """Return the HTTP status for an exception. Django REST framework's exceptions have a `status_code`."""
    usual = next((status for kind, status in _STATUSES.items() if isinstance(error, kind)), 500)
    return int(getattr(error, "status_code", usual))
