"""The middleware for WSGI applications, such as Flask and Django."""

from __future__ import annotations

import functools
import inspect
import logging
import os
import select
import time
import weakref
from collections.abc import Callable, Iterable, Iterator
from http.client import responses
from typing import Any

from .blocking import LoopThread
from .gate import (
    DELAYED_THREADS_MAX,
    WATCH_PAUSE,
    Fields,
    Gate,
    HeldPermit,
    Servers,
    Tls,
    Verdict,
    WhenUnavailable,
    abandoned,
    given_costs,
    merge,
)
from .greenlets import system_poll
from .incoming import HTTPRequest, wsgi_bytes
from .requests import Amounts, Attributes

Environ = dict[str, Any]
Write = Callable[[bytes], object]
StartResponse = Callable[..., Write]
App = Callable[[Environ, StartResponse], Iterable[bytes]]


class WSGIMiddleware:
    """Checks each request. The package's README explains the settings."""

    def __init__(
        self,
        app: App,
        api: str,
        *,
        attributes: Callable[[HTTPRequest], Attributes] | None = None,
        costs: Callable[[HTTPRequest], Amounts] | None = None,
        servers: Servers = "127.0.0.1:7440",
        timeout: float = 2.0,
        token: str | None = None,
        tls: Tls = None,
        when_unavailable: WhenUnavailable = "allow",
        log: logging.Logger | None = None,
        max_delayed: int | None = None,
    ) -> None:
        if max_delayed is not None and (type(max_delayed) is not int or max_delayed < 0):
            raise ValueError(f"`max_delayed` must be a whole number from 0, but is {max_delayed!r}")
        self._max_delayed = max_delayed
        functions = {"attributes": attributes, "costs": costs}
        for name, function in functions.items():
            if inspect.iscoroutinefunction(function):
                raise TypeError(f"`{name}` cannot be async in a WSGI application")
        self.app, self._attributes, self._costs = app, attributes, costs
        self._gate = Gate(api, servers, timeout, token, tls, when_unavailable, log, functions)
        self._threads: dict[int, LoopThread] = {}

    def __call__(self, environ: Environ, start_response: StartResponse) -> Iterable[bytes]:
        path = wsgi_bytes(environ.get("SCRIPT_NAME", "") + environ.get("PATH_INFO", ""))
        request = HTTPRequest(environ, environ["REQUEST_METHOD"].upper(), path, environ.get("REMOTE_ADDR"))
        attributes = request.attributes()
        if self._attributes:
            merge(attributes, self._attributes(request))
        costs = given_costs(self._costs(request)) if self._costs else {}
        thread = self._thread()

        async def check() -> tuple[Verdict, HeldPermit | None]:
            verdict = await self._gate.check(thread.client, environ, attributes, costs, can_wait=can_wait)
            return verdict, HeldPermit(thread.client, verdict.permit, _watcher(environ)) if verdict.permit else None

        async def report(status: int) -> None:
            reporting = thread.client._spawn(self._gate.report(thread.client, attributes, costs, status))
            # The caller's next request may go to another process, so the report must have counted by then.
            if verdict.is_decided:
                await reporting

        # Without threads, one caller that waits would stop all others.
        usual_max = DELAYED_THREADS_MAX if environ.get("wsgi.multithread") else 0
        can_wait = self._gate.places.take(usual_max if self._max_delayed is None else self._max_delayed)
        permit, has_turn = None, False
        try:
            verdict, permit = thread.run(check())
            has_turn = not verdict.due_at or _stays_until(verdict.due_at, _watcher(environ))
        finally:
            if can_wait:
                self._gate.places.free()
            if permit and not has_turn:
                thread.call_soon(permit.release)
        if not has_turn:
            verdict = abandoned()
        if not verdict.passes:
            start_response(f"{verdict.status} {responses.get(verdict.status, 'Denied')}", _text(verdict.headers))
            return [b"" if request.method == "HEAD" else verdict.body]
        response = _Response(start_response, verdict.headers)
        if permit:
            response.release = functools.partial(thread.call_soon, permit.release)
        if verdict.wants_report:
            response.report = lambda status: thread.run(report(status))
        try:
            response.body = self.app(environ, response.start)
        except BaseException:
            response.end(500)
            raise
        # The server can send a file faster if it gets the application's own iterable.
        return response if permit or verdict.wants_report else response.body

    def _thread(self) -> LoopThread:
        """Each process starts its own client at its first request, so a server may fork at any time."""
        pid = os.getpid()
        if pid not in self._threads:
            thread = LoopThread(self._gate.new_client())
            if self._threads.setdefault(pid, thread) is not thread:
                thread.stop()
            else:
                # This also runs at exit, so that the last permits and reports still reach the server.
                weakref.finalize(self, thread.close)
        return self._threads[pid]


class _Response:
    """The application's response on its way to the server."""

    def __init__(self, start_response: StartResponse, headers: Fields) -> None:
        self.body: Iterable[bytes] = ()
        self.release: Callable[[], object] | None = None
        self.report: Callable[[int], object] | None = None
        self._start_response, self._headers = start_response, headers
        self._status, self._unsent = 500, -1

    def start(self, status: str, headers: list[tuple[str, str]], *exc_info: Any, **named: Any) -> Write:
        """A header that the application has set itself stays as it is."""

        def write_after_report(data: bytes) -> object:
            self._report(self._status)
            return write(data)

        own = {name.lower(): value for name, value in headers}
        added = [field for field in _text(self._headers) if field[0].lower() not in own]
        write = self._start_response(status, [*headers, *added], *exc_info, **named)
        length = str(own.get("content-length", ""))
        self._status, self._unsent = int(status[:3]), int(length) if length.isdecimal() else -1
        return write_after_report

    def __iter__(self) -> Iterator[bytes]:
        try:
            for chunk in self.body:
                # The status is final now: the server sends the head with the first chunk.
                self._report(self._status)
                self._unsent -= len(chunk)
                if self.release and chunk and self._unsent == 0:
                    # With the last byte the caller may send its next request, which needs the permit.
                    yield chunk[:-1]
                    self.end(self._status)
                    chunk = chunk[-1:]
                yield chunk
        except Exception:
            self.end(500)
            raise
        self.end(self._status)

    def close(self) -> None:
        try:
            if close := getattr(self.body, "close", None):
                close()
        finally:
            self.end(self._status)

    def end(self, status: int) -> None:
        release, self.release = self.release, None
        if release:
            release()
        self._report(status)

    def _report(self, status: int) -> None:
        report, self.report = self.report, None
        if report:
            report(status)


def _text(fields: Fields) -> list[tuple[str, str]]:
    return [(name.decode("latin-1"), value.decode("latin-1")) for name, value in fields]


def _stays_until(due_at: float, has_left: Callable[[], bool] | None) -> bool:
    """Blocks, and returns False as soon as the caller has left."""
    while not (has_left and has_left()):
        if (left := due_at - time.monotonic()) <= 0:
            return True
        time.sleep(min(left, WATCH_PAUSE))
    return False


def _watcher(environ: Environ) -> Callable[[], bool] | None:
    """WSGI does not say when a caller leaves. Some servers show their socket, and Linux tells without a read."""
    socket = environ.get("gunicorn.socket") or environ.get("werkzeug.socket")
    hang_up = getattr(select, "POLLRDHUP", None)
    if not socket or not hang_up:
        return None

    def has_left() -> bool:
        if (descriptor := socket.fileno()) < 0:
            return True
        poll = system_poll()
        poll.register(descriptor, hang_up)
        return bool(poll.poll(0))

    return has_left
