"""The client for threads. It runs an `AsyncClient` in a thread of its own."""

import asyncio
import contextlib
import functools
import logging
import ssl
import threading
import weakref
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from typing import Any, Concatenate, ParamSpec, TypeVar

from . import forks
from .client import AsyncClient, AsyncReservation
from .credentials import File
from .greenlets import hide_loop
from .requests import Amounts, Attributes

P = ParamSpec("P")
T = TypeVar("T")


def _blocking(
    method: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]], *, cancels: bool = False
) -> Callable[Concatenate[Client | Reservation, P], T]:
    @functools.wraps(method)
    def call(self: Client | Reservation, /, *arguments: P.args, **options: P.kwargs) -> T:
        return self._run(method(self._inner, *arguments, **options), cancels=cancels)

    return call


class Client:
    """Like `AsyncClient`, but its methods block. Threads may share it, and a forked child may keep using it."""

    def __init__(
        self,
        servers: str = "127.0.0.1:7440",
        *,
        timeout: float = 5.0,
        tls: ssl.SSLContext | None = None,
        token: str | None = None,
        fail_fast: bool = False,
        log: logging.Logger | None = None,
        token_file: File | None = None,
        prefer_leader: bool = True,
    ) -> None:
        self._inner = AsyncClient(
            servers,
            timeout=timeout,
            tls=tls,
            token=token,
            fail_fast=fail_fast,
            log=log,
            token_file=token_file,
            prefer_leader=prefer_leader,
        )
        self._locks: dict[forks.Process, threading.RLock] = {}
        self._start_thread()

    def __enter__(self) -> Client:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    check = _blocking(AsyncClient.check, cancels=True)
    peek = _blocking(AsyncClient.peek)
    usage = _blocking(AsyncClient.usage)
    check_inline = _blocking(AsyncClient.check_inline)
    report = _blocking(AsyncClient.report)
    adjust = _blocking(AsyncClient.adjust)
    set_used = _blocking(AsyncClient.set_used)
    release = _blocking(AsyncClient.release)
    renew = _blocking(AsyncClient.renew)

    def reserve(
        self, api: str, attributes: Attributes, costs: Amounts, *, at_least: Amounts = {}, lease: float | None = None
    ) -> Reservation:
        """Sets estimated costs aside, or raises `Denied`. With `at_least`, less may be granted."""
        reserved = self._inner.reserve(api, attributes, costs, at_least=at_least, lease=lease)
        return Reservation(self, self._run(reserved))

    def close(self) -> None:
        """Waits for the requests of other threads, and closes the connection. Waiting checks are denied."""
        with self._lock():
            self._thread.stop()
        self._thread.close()

    def _run(self, work: Coroutine[Any, Any, T], *, cancels: bool = False) -> T:
        if self._thread._is_inherited():
            with self._lock():
                if self._thread._is_inherited() and self._thread._is_open:
                    self._start_thread()
        return self._thread.run(work, cancels=cancels)

    def _start_thread(self) -> None:
        self._thread = LoopThread(self._inner)
        # At exit the client stays open, because the application's own exit handlers may use it.
        weakref.finalize(self, self._thread.stop).atexit = False

    def _lock(self) -> threading.RLock:
        """Return this process's lock. A lock that another thread held during a fork is never released in the child."""
        return self._locks.setdefault(forks.current_process(), threading.RLock())


class LoopThread:
    """The thread and the event loop of a client, in one process."""

    def __init__(self, client: AsyncClient) -> None:
        self.client, self.loop = client, asyncio.new_event_loop()
        self._process, self._stopping = forks.current_process(), self.loop.create_future()
        # A request gets onto the loop either before the order to stop, or not at all.
        self._lock, self._is_open = threading.RLock(), True
        self._thread = threading.Thread(target=self._serve, name="tollkeeper", daemon=True)
        forks.watch(self)
        self._thread.start()

    def run(self, work: Coroutine[Any, Any, T], *, cancels: bool = False) -> T:
        """With `cancels`, the work ends if the calling thread is interrupted, as by a signal or a gevent timeout."""
        running = self.submit(work)
        try:
            return running.result()
        except BaseException:
            if cancels and not self._is_inherited():
                running.cancel()
            raise

    def submit(self, work: Coroutine[Any, Any, T]) -> Future[T]:
        async def tracked() -> T:
            return await self.client._spawn(work)

        running = None
        if not self._is_inherited():
            with self._lock:
                running = asyncio.run_coroutine_threadsafe(tracked(), self.loop) if self._is_open else None
        if not running:
            work.close()
            raise RuntimeError("the client belongs to the parent process" if self._is_open else "the client is closed")
        return running

    def call_soon(self, callback: Callable[[], object]) -> None:
        if self._is_inherited():
            return
        with self._lock:
            if self._is_open:
                self.loop.call_soon_threadsafe(callback)

    def stop(self) -> None:
        """Does not wait, so the garbage collector may call it in any thread."""
        if self._is_inherited():
            self._is_open = False
            return
        with self._lock:
            if self._is_open:
                self._is_open = False
                self.loop.call_soon_threadsafe(self._stopping.set_result, None)

    def close(self) -> None:
        self.stop()
        if not self._is_inherited() and self._thread is not threading.current_thread():
            self._thread.join()

    def _is_inherited(self) -> bool:
        return self._process != forks.current_process()

    def _after_fork(self) -> None:
        """Block the child's copy of the event loop forever.

        Under gevent the thread is a greenlet, which survives the fork. The loop would repeat the parent's work, and
        consume the wakeups that are meant for the parent.
        """
        never = threading.Event()
        forks.retain((self, never))
        with contextlib.suppress(RuntimeError):  # The event loop is closed.
            self.loop.call_soon_threadsafe(never.wait)

    def _serve(self) -> None:
        hide_loop()
        self.loop.run_until_complete(self._stopping)
        self.loop.run_until_complete(self.client.close())
        if rest := asyncio.all_tasks(self.loop):
            self.loop.run_until_complete(asyncio.wait(rest))
        self.loop.close()


class Reservation:
    """Like `AsyncReservation`, but its methods block."""

    def __init__(self, client: Client, inner: AsyncReservation) -> None:
        self.answer, self.granted = inner.answer, inner.granted
        self._run, self._inner = client._run, inner

    def __enter__(self) -> Reservation:
        self._inner._entered_in = forks.current_process()
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if self._inner._entered_in == forks.current_process():
            self._run(self._inner.__aexit__(kind))

    prolong = _blocking(AsyncReservation.prolong)
    settle = _blocking(AsyncReservation.settle)
    cancel = _blocking(AsyncReservation.cancel)
