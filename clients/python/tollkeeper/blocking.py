"""The client for threads. It runs an `AsyncClient` in a thread of its own."""

from __future__ import annotations

import asyncio
import functools
import ssl
import threading
from collections.abc import Callable, Coroutine
from typing import Any, Concatenate, ParamSpec, TypeVar

from .client import AsyncClient, AsyncReservation
from .requests import Amounts, Attributes

P = ParamSpec("P")
T = TypeVar("T")


def _blocking(
    method: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[Client | Reservation, P], T]:
    @functools.wraps(method)
    def call(self: Client | Reservation, /, *arguments: P.args, **options: P.kwargs) -> T:
        return self._run(method(self._inner, *arguments, **options))

    return call


class Client:
    """Like `AsyncClient`, but its methods block. Threads may share it. After a fork, create a new one."""

    def __init__(
        self,
        servers: str = "127.0.0.1:7440",
        *,
        timeout: float = 5.0,
        tls: ssl.SSLContext | None = None,
        token: str | None = None,
    ) -> None:
        self._inner = AsyncClient(servers, timeout=timeout, tls=tls, token=token)
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="tollkeeper", daemon=True)
        self._thread.start()

    def __enter__(self) -> Client:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    check = _blocking(AsyncClient.check)
    peek = _blocking(AsyncClient.peek)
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
        """Waits for the requests of other threads, and closes the connection."""
        if self._thread.is_alive():
            asyncio.run_coroutine_threadsafe(self._inner.close(), self._loop).result()
            self._loop.call_soon_threadsafe(self._loop.stop)
            self._thread.join()
            self._loop.close()

    def _run(self, work: Coroutine[Any, Any, T]) -> T:
        async def tracked() -> T:
            return await self._inner._spawn(work)

        if not self._thread.is_alive():
            work.close()
            raise RuntimeError("the client is closed, or was created before a fork")
        return asyncio.run_coroutine_threadsafe(tracked(), self._loop).result()


class Reservation:
    """Like `AsyncReservation`, but its methods block."""

    def __init__(self, client: Client, inner: AsyncReservation) -> None:
        self.answer, self.granted = inner.answer, inner.granted
        self._run, self._inner = client._run, inner

    def __enter__(self) -> Reservation:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self._run(self._inner.__aexit__(kind))

    prolong = _blocking(AsyncReservation.prolong)
    settle = _blocking(AsyncReservation.settle)
    cancel = _blocking(AsyncReservation.cancel)
