"""A decorator that rate-limits individual Django views. See the package's README for an example."""

import asyncio
import copy
import functools
import time
import weakref
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import Future
from typing import Any

from asgiref.sync import iscoroutinefunction, sync_to_async
from django.core.exceptions import BadRequest, PermissionDenied, SuspiciousOperation
from django.http import Http404, HttpRequest, HttpResponse

from .. import forks, paths
from ..answers import Answer
from ..gate import DELAYED_MAX, Check, HeldPermit, Verdict
from ..incoming import HTTPRequest
from ..requests import Amounts, Attributes
from ..waits import Waiter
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
            # Under WSGI, a waiting request occupies one of the web server's threads even if its view is async.
            if not hasattr(request, "scope"):
                return await limited_in_thread(request, arguments, named)
            check = middleware._gate.begin(*await sync_to_async(describe)(request))
            passage = _AsyncPassage(middleware, check)
            try:
                await passage.admit()
                if not passage.verdict.passes:
                    return await sync_to_async(deny)(request, passage)
                response = await view(request, *arguments, **named)
                await passage.report_and_wait(response.status_code)
                return _follow(request, passage, response)
            except BaseException as error:
                try:
                    await passage.report_and_wait(_status_of(error))
                finally:
                    passage.end(_status_of(error))
                raise

        async def limited_in_thread(request: HttpRequest, arguments: tuple[Any, ...], named: dict[str, Any]) -> Any:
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
