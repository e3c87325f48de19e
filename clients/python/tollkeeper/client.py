"""The client for asyncio. It connects, prepares handles, and sends requests again if need be."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import ssl
import time
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from typing import Any, TypeVar

from . import requests
from .answers import NUMBERS, RENDERED, Answer, Code, Error, Handle, Lease, Receipt, Refused, State
from .connection import Connection
from .requests import Amounts, Attributes, Inline, Request, RequestId

IN_FLIGHT_MAX = 256
RETRY_PAUSE = 0.05
# An answer from memory is no use of the session. So after this many seconds, a check goes through the log.
KEEP_ALIVE = 120.0
DETAILS = NUMBERS | RENDERED

# After these errors, the request may have been performed.
IN_DOUBT = {Code.UNKNOWN_OUTCOME, Code.INTERNAL}
# After these, another node may do better.
NODE_FAILED = IN_DOUBT | {Code.SHUTTING_DOWN, Code.NO_QUORUM}
# After these, a later try may do better.
NODE_BUSY = {Code.DEADLINE_EXCEEDED, Code.OVERLOADED, Code.TABLE_FULL}

T = TypeVar("T")


class Unavailable(Error):
    """No server decided in time. The request may have been charged.

    `allowed` is the policy's `when_unavailable`. It is false if the client has never seen the API.
    """

    allowed = False


class Denied(Error):
    """A limit or a rule denied a reservation."""

    def __init__(self, answer: Answer) -> None:
        super().__init__(f"denied by {answer.binding_limit or 'the policy'}")
        self.answer = answer


@dataclass
class _Tries:
    """What the tries of one request have in common."""

    connection: Connection | None = None
    id: RequestId | None = None
    may_be_performed: bool = False


class AsyncClient:
    """A client for one event loop. It connects at the first request.

    `servers` is `host:port`, or several nodes of a cluster with commas between. A request takes at
    most `timeout` seconds. In all methods, `api` is the name of an API, or `API/CLASS`.
    """

    def __init__(
        self,
        servers: str = "127.0.0.1:7440",
        *,
        timeout: float = 5.0,
        tls: ssl.SSLContext | None = None,
        token: str | None = None,
    ) -> None:
        addresses = [_address(server.strip()) for server in servers.split(",")]
        self._addresses = itertools.cycle(addresses)
        # A node that does not answer must leave time for the next one.
        self._timeout, self._try_timeout = timeout, timeout / min(len(addresses), 3)
        self._tls, self._token = tls, token
        self._connection: Connection | None = None
        self._handles: dict[str, Handle] = {}
        self._session: int | None = None
        self._kept_alive_at = 0.0
        self._sequences = itertools.count(1)
        self._setup = asyncio.Lock()
        self._in_flight = asyncio.Semaphore(IN_FLIGHT_MAX)
        self._tasks: set[asyncio.Task[Any]] = set()

    async def __aenter__(self) -> AsyncClient:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Waits for settlements that are on their way, and closes the connection."""
        await asyncio.gather(*self._tasks, return_exceptions=True)
        if self._connection:
            self._connection.close()

    async def check(self, api: str, attributes: Attributes, costs: Amounts = {}) -> Answer:
        """Charges all limits that apply, or none. `requests` costs 1 by default, other meters 0."""
        return await self._ask(api, lambda handle: requests.check(handle, attributes, costs, DETAILS))

    async def peek(self, api: str, attributes: Attributes, costs: Amounts = {}) -> Answer:
        """Returns the decision that a check would get, and charges nothing."""
        return await self._ask(api, lambda handle: requests.peek(handle, attributes, costs, DETAILS))

    async def check_inline(self, *limits: Inline) -> Answer:
        """Checks limits that are not in the policy."""
        return await self._call(requests.check_inline(limits, NUMBERS))

    async def reserve(
        self, api: str, attributes: Attributes, costs: Amounts, *, at_least: Amounts = {}, lease: float | None = None
    ) -> AsyncReservation:
        """Sets estimated costs aside, or raises `Denied`. With `at_least`, less may be granted."""

        def request(handle: Handle) -> Request[Answer]:
            return requests.reserve(handle, attributes, costs, at_least, lease, DETAILS)

        async def give_back() -> None:
            with contextlib.suppress(Error):
                await AsyncReservation(self, await asked, costs).cancel()

        asked = self._spawn(self._ask(api, request))
        try:
            answer = await asyncio.shield(asked)
        except asyncio.CancelledError:
            self._spawn(give_back())
            raise
        if not answer:
            raise Denied(answer)
        return AsyncReservation(self, answer, costs)

    async def report(self, api: str, attributes: Attributes, costs: Amounts = {}) -> int:
        """Charges the limits that count answered requests. Returns how many counters it charged."""
        return await self._ask(api, lambda handle: requests.report(handle, attributes, costs))

    async def adjust(
        self, api: str, attributes: Attributes, units: int, *, limit: str | None = None, charged: Answer | None = None
    ) -> int:
        """Charges more units, or refunds if `units` is negative. Returns how many counters it found.

        For a refund, pass the answer that charged the units as `charged`. Otherwise units that have
        already refilled are refunded a second time.
        """
        at = None if charged is None else charged.cluster_time_ns
        return await self._ask(api, lambda handle: requests.adjust(handle, attributes, units, limit, at))

    async def set_used(self, api: str, attributes: Attributes, used: int, *, limit: str | None = None) -> int:
        """Sets the used units of one limit or of all. Returns how many counters it set."""
        return await self._ask(api, lambda handle: requests.set_used(handle, attributes, used, limit))

    async def release(self, permit: Lease) -> bool:
        """Gives a permit back. Returns whether it was still held."""
        return await self._call(requests.release(permit.id))

    async def renew(self, permit: Lease, lease: float | None = None) -> bool:
        """Starts the lease of a permit again. Returns whether it was still held."""
        return await self._call(requests.renew(permit.id, lease))

    def _spawn(self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Starts work that must go on if its caller is cancelled."""
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def _ask(self, api: str, request: Callable[[Handle], Request[T]]) -> T:
        """Sends a request that needs a handle. Prepares the handle if it is new or the policy changed."""
        ends_at, tries = time.monotonic() + self._timeout, _Tries()
        try:
            while True:
                try:
                    if handle := self._handles.get(api):
                        return await self._retry(request(handle), tries, ends_at)
                except Refused as refused:
                    if refused.code not in (Code.STALE_HANDLE, Code.UNKNOWN_HANDLE):
                        raise
                self._handles[api] = await self._retry(requests.prepare(api), _Tries(), ends_at)
        except Unavailable as error:
            error.allowed = api in self._handles and self._handles[api].allows_when_unavailable
            raise

    async def _call(self, request: Request[T]) -> T:
        return await self._retry(request, _Tries(), time.monotonic() + self._timeout)

    async def _retry(self, request: Request[T], tries: _Tries, ends_at: float) -> T:
        problem = "no answer came"
        while (left := min(ends_at - time.monotonic(), self._try_timeout)) > 0:
            tries.connection = None
            try:
                return await asyncio.wait_for(self._try(request, tries, left), left)
            except (OSError, asyncio.TimeoutError) as error:
                problem = str(error) or problem
                _leave_node(tries)
            except Refused as refused:
                problem = str(refused)
                if refused.code in (Code.UNKNOWN_SESSION, Code.STALE_SEQUENCE):
                    if tries.id and tries.id[0] == self._session:
                        self._session = None
                    if tries.may_be_performed:
                        break
                    tries.id = None
                elif refused.code in NODE_FAILED:
                    _leave_node(tries)
                elif refused.code not in NODE_BUSY:
                    raise
            await asyncio.sleep(min(RETRY_PAUSE, ends_at - time.monotonic()))
        raise Unavailable(f"no server decided the request: {problem}")

    async def _try(self, request: Request[T], tries: _Tries, deadline: float) -> T:
        async with self._in_flight:
            async with self._setup:
                if not self._connection or not self._connection.takes_requests:
                    address = next(self._addresses)
                    self._connection = await Connection.open(address, self._tls, self._token)
                connection = tries.connection = self._connection
                if request.takes_id and not tries.id:
                    if self._session is None:
                        self._session = await connection.call(requests.session())
                        self._kept_alive_at = time.monotonic()
                    tries.id = self._session, next(self._sequences)
                    if time.monotonic() - self._kept_alive_at < KEEP_ALIVE:
                        request = request.first_try()
                    else:
                        self._kept_alive_at = time.monotonic()
            before, tries.may_be_performed = tries.may_be_performed, True
            try:
                return await connection.call(request, tries.id, deadline)
            except Refused as refused:
                tries.may_be_performed = before or refused.code in IN_DOUBT
                raise


class AsyncReservation:
    """Units that are set aside. Only the first `settle` or `cancel` counts.

    If a `with` block calls neither, it cancels on an exception, and otherwise charges the estimate.
    If no limit applies, everything is granted and the methods send nothing.
    """

    def __init__(self, client: AsyncClient, answer: Answer, costs: Amounts) -> None:
        self.answer = answer
        self.granted = {**costs, **answer.granted}
        self._client = client
        self._ending: Request[Receipt] | None = None

    async def __aenter__(self) -> AsyncReservation:
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if self._ending:
            return
        if kind is None:
            await self.settle()
        else:
            # The caller must see its own exception. The lease ends the reservation in any case.
            with contextlib.suppress(Error):
                await self.cancel()

    async def prolong(self, totals: Amounts = {}, *, at_least: Amounts = {}, lease: float | None = None) -> bool:
        """Starts the lease again, and asks for new totals. Returns whether they are granted."""
        granted = dict(totals)
        if held := self.answer.reservation:
            request = requests.prolong(held.id, self._limited(totals), at_least, lease)
            receipt = await self._client._call(request)
            if receipt.state != State.OPEN:
                return False
            granted |= receipt.granted
        self.granted |= granted
        return True

    async def settle(self, costs: Amounts = {}) -> State:
        """Charges the real costs. A meter that is not named costs what was reserved."""
        return await self._end(lambda id: requests.settle(id, self._limited(costs)))

    async def cancel(self) -> State:
        """Gives all units back."""
        return await self._end(requests.cancel)

    async def _end(self, request: Callable[[bytes], Request[Receipt]]) -> State:
        if not self.answer.reservation:
            return State.CLOSED
        self._ending = self._ending or request(self.answer.reservation.id)
        receipt = await asyncio.shield(self._client._spawn(self._client._call(self._ending)))
        return receipt.state

    def _limited(self, costs: Amounts) -> Amounts:
        return {meter: cost for meter, cost in costs.items() if meter in self.answer.granted}


def _leave_node(tries: _Tries) -> None:
    # After GOAWAY the server closes the connection itself, once it has answered the other requests.
    if tries.connection and tries.connection.takes_requests:
        tries.connection.close()


def _address(server: str) -> tuple[str, int]:
    host, _, port = server.rpartition(":")
    if not host or not port.isdecimal():
        raise ValueError(f"a server must be `host:port`, but is `{server}`")
    return host.strip("[]"), int(port)
