"""Rate-limiting middleware for WSGI applications, such as Flask and Django."""

import asyncio
import functools
import inspect
import logging
import select
import time
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping
from http.client import responses
from typing import Any

from . import forks, paths
from .answers import Answer
from .blocking import LoopThread
from .body import BodyTooLarge, KeptInput
from .credentials import File
from .gate import (
    DELAYED_THREADS_MAX,
    WATCH_PAUSE,
    Check,
    Fields,
    Gate,
    HeldPermit,
    Servers,
    Tls,
    Verdict,
    WhenUnavailable,
    abandoned,
    too_large,
)
from .greenlets import system_poll
from .incoming import HTTPRequest, wsgi_bytes
from .requests import Amounts, Attributes
from .waits import Waiter

Environ = dict[str, Any]
Write = Callable[[bytes], object]
StartResponse = Callable[..., Write]
App = Callable[[Environ, StartResponse], Iterable[bytes]]


class WSGIMiddleware:
    """WSGI middleware that checks each request against a Tollkeeper policy."""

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
        token_file: File | None = None,
        on_denied: Callable[[HTTPRequest, Answer], Any] | None = None,
        prefer_leader: bool = True,
    ) -> None:
        """Wrap `app` with the limits of `api`. The package's README has more detail on the settings.

        Args:
            app: The WSGI application.
            api: The name of an API in the policy, as `API` or `API/CLASS`.
            attributes: A callback that returns a request's attributes. Values of None are ignored.
            costs: A callback that returns a request's cost for each meter. Values of None are ignored.
            servers: `host:port` or `unix:/path`. For a cluster, all nodes, as a list or comma-separated.
            timeout: The time to wait for a decision, in seconds.
            token: The authentication token.
            tls: An `ssl.SSLContext`, or a directory created by `tollkeeper cert client`.
            when_unavailable: Whether to fail open ("allow") or fail closed ("deny") until the policy is known.
            log: The logger for warnings. Defaults to the `tollkeeper` logger.
            max_delayed: The maximum number of requests per process that are delayed or wait for a permit. Each one
                occupies a thread. Defaults to 64, or to 0 if the web server is not multithreaded.
            token_file: A file that contains the token. Cannot be combined with `token`.
            on_denied: A callback that receives a denied request and its `Answer`, and returns a response,
                or None to send the policy's response.
            prefer_leader: Whether to switch to the cluster's leader if the leader is near.

        Raises:
            ValueError: A setting is invalid.
            TypeError: A setting has the wrong type, or a callback is async.
            OSError: A certificate or token file cannot be loaded.
        """
        if max_delayed is not None and (type(max_delayed) is not int or max_delayed < 0):
            raise ValueError(f"`max_delayed` must be a whole number from 0, but is {max_delayed!r}")
        self._max_delayed = max_delayed
        functions = {"attributes": attributes, "costs": costs, "on_denied": on_denied}
        for name, function in functions.items():
            if inspect.iscoroutinefunction(function):
                raise TypeError(f"`{name}` cannot be async in a WSGI application")
        self.app, self._attributes, self._costs, self._on_denied = app, attributes, costs, on_denied
        self._gate = Gate(
            api, servers, timeout, token, tls, when_unavailable, log, functions, token_file, prefer_leader
        )
        self._threads: dict[forks.Process, LoopThread] = {}

    def __call__(self, environ: Environ, start_response: StartResponse) -> Iterable[bytes]:
        """Check the request, and return the application's response or a denial."""
        request, app = self._request(environ), self.app
        try:
            passage = self._admit(request, *self._describe(request))
        except BodyTooLarge:
            return _refuse(request, start_response, too_large())
        verdict = passage.verdict
        if not verdict.passes:
            answer = verdict.answer if self._on_denied else None
            own = self._on_denied(request, answer) if self._on_denied and answer is not None else None
            if own is None or not callable(own):
                return _refuse(request, start_response, verdict if own is None else verdict.replaced_by(own))
            app = own
        response = _Response(start_response, passage)
        try:
            response.body = app(environ, response.start)
        except BaseException:
            passage.end(500)
            raise
        passage.check.close()
        # Return the application's own iterable if possible, so that the web server can use its fast path for files.
        return response if passage.release or verdict.wants_report else response.body

    def _request(self, environ: Environ) -> HTTPRequest:
        prefix, route = wsgi_bytes(environ.get("SCRIPT_NAME", "")), wsgi_bytes(environ.get("PATH_INFO", ""))
        path, readings = paths.of_wsgi(environ, prefix, route)
        return HTTPRequest(environ, environ["REQUEST_METHOD"].upper(), path, environ.get("REMOTE_ADDR"), readings)

    def _describe(self, request: HTTPRequest) -> tuple[Attributes | None, Amounts | None]:
        """Call the `attributes` and `costs` callbacks, rewinding the request body after each call."""
        if not self._attributes and not self._costs:
            return None, None
        body = request.scope["wsgi.input"] = KeptInput(request.scope.get("wsgi.input"))
        try:
            given = self._attributes(request) if self._attributes else None
            body.rewind()
            return given, self._costs(request) if self._costs else None
        finally:
            body.keeps = False
            if not body.rewind() and request.scope["wsgi.input"] is body:
                request.scope["wsgi.input"] = body.source

    def _admit(self, request: HTTPRequest, given: Attributes | None, costs: Amounts | None) -> Passage:
        """Check the request, and block while it waits for a permit or for a delay that the decision imposes."""
        environ, check = request.scope, self._gate.begin(request, given, costs)
        if check.is_repeated:
            return Passage(check, Verdict(True, []))
        thread, has_waited = self._thread(), False

        def on_wait(waiter: Waiter[Verdict]) -> None:
            nonlocal has_waited
            has_waited = True
            if has_left := _watcher(environ):
                _stop_on_disconnect(waiter, has_left)

        async def decide() -> tuple[Verdict, HeldPermit | None]:
            verdict = await self._gate.admit(thread.client, check, can_wait=can_wait, on_wait=on_wait)
            return verdict, HeldPermit(thread.client, verdict.permit, _watcher(environ)) if verdict.permit else None

        async def report(status: int) -> None:
            reporting = thread.client._spawn(self._gate.report(thread.client, check.attributes, check.costs, status))
            # Wait until the report is counted, because the caller's next request may reach another process.
            if verdict.is_decided:
                await reporting

        # In a single-threaded web server, one delayed request would block all others.
        usual_max = DELAYED_THREADS_MAX if environ.get("wsgi.multithread") else 0
        can_wait = self._gate.places.take(usual_max if self._max_delayed is None else self._max_delayed)
        permit, has_turn = None, False
        try:
            verdict, permit = thread.run(decide(), cancels=True)
            has_turn = not (has_waited or verdict.due_at) or _stays_until(verdict.due_at or 0, _watcher(environ))
        finally:
            if can_wait:
                self._gate.places.free()
            if permit and not has_turn:
                thread.call_soon(permit.release)
        passage = Passage(check, verdict if has_turn else abandoned())
        if not passage.verdict.passes:
            check.close()
            return passage
        if permit:
            passage.release = functools.partial(thread.call_soon, permit.release)
        if verdict.wants_report:
            passage.send_report = lambda status: thread.run(report(status))
        return passage

    def _thread(self) -> LoopThread:
        """Return this process's client thread.

        The thread starts on first use, so the web server may fork at any time.
        """
        process = forks.current_process()
        if process not in self._threads:
            thread = LoopThread(self._gate.new_client())
            if self._threads.setdefault(process, thread) is not thread:
                thread.stop()
            else:
                # The finalizer also runs at exit, so that pending permit releases and reports reach the server.
                weakref.finalize(self, thread.close)
        return self._threads[process]


class Passage:
    """A checked request, with its pending status report and permit release.

    Each step runs at most once, and never in a child process that the application forks during the request.
    """

    def __init__(self, check: Check, verdict: Verdict) -> None:
        self.check, self.verdict = check, verdict
        self._process = forks.current_process()
        self.release: Callable[[], object] | None = None
        self.send_report: Callable[[int], object] | None = None

    def headers_beside(self, own: Iterable[str]) -> list[tuple[str, str]]:
        """Return the policy's headers, except for the names in `own`, which the application has already set."""
        names = {name.lower() for name in own}
        return [field for field in as_text(self.verdict.policy_headers()) if field[0].lower() not in names]

    def report(self, status: int) -> None:
        """Report `status` if the policy counts responses. Only the first call has an effect."""
        send_report, self.send_report = self.send_report, None
        if send_report and self._process == forks.current_process():
            send_report(status)

    def end(self, status: int) -> None:
        """Send any pending report, and release the permit. This method is idempotent.

        The report is sent first, so that it is counted before another request acquires the permit.
        """
        self.check.close()
        try:
            self.report(status)
        finally:
            release, self.release = self.release, None
            if release:
                release()


class _Response:
    """A wrapper for the application's response that adds headers, reports the status and releases the permit."""

    def __init__(self, start_response: StartResponse, passage: Passage) -> None:
        self.body: Iterable[bytes] = ()
        self._start_response, self._passage = start_response, passage
        self._status, self._unsent = 500, -1

    def start(self, status: str, headers: list[tuple[str, str]], *exc_info: Any, **named: Any) -> Write:
        """Call `start_response` with the policy's headers added, and record the status and length."""

        def write_after_report(data: bytes) -> object:
            self._passage.report(self._status)
            return write(data)

        own = {name.lower(): value for name, value in headers}
        write = self._start_response(status, [*headers, *self._passage.headers_beside(own)], *exc_info, **named)
        length = str(own.get("content-length", ""))
        self._status, self._unsent = int(status[:3]), int(length) if length.isdecimal() else -1
        return write_after_report

    def __iter__(self) -> Iterator[bytes]:
        try:
            for chunk in self.body:
                # The status is now final, because the web server sends the headers with the first chunk.
                self._passage.report(self._status)
                self._unsent -= len(chunk)
                if self._passage.release and chunk and self._unsent == 0:
                    # Release the permit before sending the last byte, because the caller's next request may follow
                    # immediately and need the permit.
                    yield chunk[:-1]
                    self._passage.end(self._status)
                    chunk = chunk[-1:]
                yield chunk
        except Exception:
            self._passage.end(500)
            raise
        self._passage.end(self._status)

    def close(self) -> None:
        """Close the application's response, send any pending report and release the permit."""
        try:
            if close := getattr(self.body, "close", None):
                close()
        finally:
            self._passage.end(self._status)


def as_text(fields: Fields) -> list[tuple[str, str]]:
    """Decode header fields to the Latin-1 strings that WSGI requires."""
    return [(name.decode("latin-1"), value.decode("latin-1")) for name, value in fields]


def _refuse(request: HTTPRequest, start_response: StartResponse, verdict: Verdict) -> list[bytes]:
    start_response(f"{verdict.status} {responses.get(verdict.status, 'Denied')}", as_text(verdict.headers))
    return [b"" if request.method == "HEAD" else verdict.body]


def _stays_until(due_at: float, has_left: Callable[[], bool] | None) -> bool:
    """Block until the monotonic time `due_at`. Return False as soon as the caller disconnects."""
    while not (has_left and has_left()):
        if (left := due_at - time.monotonic()) <= 0:
            return True
        time.sleep(min(left, WATCH_PAUSE))
    return False


def _stop_on_disconnect(waiter: Waiter[Verdict], has_left: Callable[[], bool]) -> None:
    if waiter.has_ended:
        return
    if has_left():
        waiter.stop()
    else:
        asyncio.get_running_loop().call_later(WATCH_PAUSE, _stop_on_disconnect, waiter, has_left)


def _watcher(environ: Mapping[str, Any]) -> Callable[[], bool] | None:
    """Return a function that tests whether the caller has disconnected, or None if detection is unsupported.

    WSGI has no disconnect event. However, some web servers expose the socket, and Linux can report a hang-up without a
    read.
    """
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
