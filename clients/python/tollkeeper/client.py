"""The client for asyncio. It connects, prepares handles, and sends requests again if need be."""

import asyncio
import contextlib
import functools
import itertools
import logging
import ssl
import time
import weakref
from collections.abc import Callable, Coroutine
from dataclasses import dataclass, field
from typing import Any, TypeVar

from . import forks, requests
from .addresses import Address, parse_address
from .answers import (
    FAILED_OPEN,
    LOCAL_POSITION,
    NUMBERS,
    RENDERED,
    WAITING,
    Answer,
    BadAnswer,
    Code,
    Error,
    Handle,
    Lease,
    Reader,
    Receipt,
    Refused,
    State,
    Untrusted,
)
from .connection import Connection, background, is_untrusted
from .credentials import Credentials, File
from .leader import Preference
from .log import UNDECIDED, Log
from .outage import Outage
from .requests import (
    CAN_WAIT,
    CHECK,
    CHECK_INLINE,
    LAST_TRY,
    MAY_FORGET_ID,
    NO_FORWARD,
    RESERVE,
    RESUMED,
    Amounts,
    Attributes,
    Inline,
    Request,
)
from .settlements import Settlement, Settlements
from .switches import server_for_tests
from .tries import _Tries
from .waits import Queued, Waiter

WAITING_MAX = 10_000
# One connection takes requests. The others only wait for late answers.
CONNECTIONS_MAX = 8
IN_FLIGHT_MAX = 256
RETRY_PAUSE = 0.05
STALL = 0.25
PROBE_PAUSE = 0.1
# While a node gives local answers, all nodes are probed within about this many seconds.
LOCAL_PROBE_PERIOD = 1.0
# After wrong tokens from an address, the server delays its answer to any token by less than this.
TOKEN_DELAY = 2.5
# An answer from memory is no use of the session. So after this many seconds, a check goes through the log.
KEEP_ALIVE = 120.0
# After a move to the leader, requests wait for at most this part of the timeout.
DRAIN_PART_MAX = 1 / 8
DETAILS = NUMBERS | RENDERED

# After these errors, the request may have been performed.
IN_DOUBT = {Code.UNKNOWN_OUTCOME, Code.INTERNAL}
# After these, another node may do better.
NODE_FAILED = IN_DOUBT | {Code.SHUTTING_DOWN, Code.NO_QUORUM}
# After these, a later try may do better.
NODE_BUSY = {Code.DEADLINE_EXCEEDED, Code.OVERLOADED, Code.TABLE_FULL}
# With these, a node says that the log does not decide for it.
CANNOT_DECIDE = {Code.NO_QUORUM, Code.OVERLOADED, Code.UNKNOWN_OUTCOME}

_HELLO_FLAGS = requests.RETRIES | requests.SUBJECTS | requests.MAY_REORDER | requests.PERMIT_WAITS
_TAKES_LEASE = (CHECK, CHECK_INLINE, RESERVE)
_DECISIONS = (CHECK, requests.PEEK, RESERVE)
# After a move to the leader, other requests must not overtake these.
_GO_FIRST = (requests.REPORT, requests.RELEASE, requests.SETTLE, requests.CANCEL)
# A node that is alone answers these.
_TAKES_LAST_TRY = (*_DECISIONS, requests.REPORT, requests.PREPARE, requests.USAGE)
_POSITION, _POLICY_VERSION, _LOG_INDEX = slice(20, 24), slice(24, 32), slice(32, 40)  # In the frame of a decision.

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

    def __reduce__(self) -> tuple[Any, ...]:
        """Support `pickle`, which carries a worker's exception to its parent."""
        return type(self), (self.answer,), vars(self)


class _LayoutChanged(Error):
    """The costs of a reservation were computed for a handle that has become stale."""


class _FailedOpen(Exception):
    """A node allowed the request without the log. The argument is its answer, in case no node does better."""


@dataclass
class _Session:
    number: int
    window: int
    sequence: int = 0
    unanswered: dict[int, None] = field(default_factory=dict)  # Sequences, the oldest first.

    def is_full(self) -> bool:
        """Whether one more sequence would make the server forget one that may be sent again."""
        return bool(self.unanswered) and self.sequence + 1 - next(iter(self.unanswered)) >= self.window


class AsyncClient:
    """A client for one event loop at a time. It connects at the first request, and again after a fork.

    `servers` is `host:port` or `unix:/path`, or several nodes of a cluster with commas between. A Unix
    socket never has TLS. A request takes at most `timeout` seconds. With `fail_fast`, requests fail at
    once while Tollkeeper is down. In all methods, `api` is the name of an API, or `API/CLASS`.
    With `prefer_leader`, requests move to the leader while their answers come from the log.
    """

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
        if for_tests := server_for_tests():
            servers, tls, token, token_file = for_tests, None, None, None
        addresses = [parse_address(server.strip()) for server in servers.split(",")]
        self._addresses, self._nodes = itertools.cycle(addresses), len(addresses)
        # A node that does not answer must leave time for the next one.
        self._timeout, self._try_timeout = timeout, timeout / min(len(addresses), 3)
        self._credentials, self._fail_fast, self._log = Credentials(tls, token, token_file), fail_fast, Log(log)
        self._handles: dict[str, Handle] = {}
        self._outage = Outage(addresses, timeout)
        self._preference = Preference(addresses, is_on=prefer_leader)
        self._probe_timer: asyncio.TimerHandle | None = None
        self._kept_alive_at = self._answered_at = 0.0
        self._connections: list[Connection] = []
        weakref.finalize(self, _close_all, self._connections).atexit = False
        self._settlements = Settlements(self._log)
        self._start_on(None)

    def _use_running_loop(self) -> None:
        """Start again with a new connection and session if the event loop or the process has changed."""
        loop = asyncio.get_running_loop()
        if self._process != forks.current_process():
            forks.retain(vars(self).copy())
            if self._loop is loop:
                # The child runs the parent's loop, and must not repeat the parent's reports and releases.
                for task in (*self._tasks, *self._chores.values()):
                    task.cancel()
        elif self._loop is loop:
            return
        self._start_on(loop)

    def _start_on(self, loop: asyncio.AbstractEventLoop | None) -> None:
        """Forgets all that belongs to another event loop, or to the parent of this process."""
        _close_all(self._connections)
        self._settlements.give_up_all("the client has moved to another event loop")
        self._settlements = Settlements(self._log)
        self._loop, self._process = loop, forks.current_process()
        self._outage.node = self._outage.connection = self._probe_timer = None
        self._connection: Connection | None = None
        self._session: _Session | None = None
        self._down: Exception | None = None  # Why requests fail at once.
        self._drain: asyncio.Task[Exception | None] | None = None  # The move that requests wait for.
        self._waiting = 0
        self._waiters: set[Waiter[Any]] = set()  # The checks that wait for permits.
        self._is_closing = False
        self._in_flight = asyncio.Semaphore(IN_FLIGHT_MAX)
        self._tasks: set[asyncio.Task[Any]] = set()
        self._chores: dict[str, asyncio.Task[Exception | None]] = {}

    async def __aenter__(self) -> AsyncClient:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Waits for settlements for at most the timeout, logs those that are left, and closes the connection."""
        if self._loop is asyncio.get_running_loop() and self._process == forks.current_process():
            ends_at = time.monotonic() + self._timeout
            for waiter in self._waiters:
                waiter.stop()
            self._is_closing = True
            try:
                await asyncio.gather(*self._tasks, return_exceptions=True)
            finally:
                self._is_closing = False
            await self._settlements.close(ends_at)
            self._down = None
            self._outage.end()
            for chore in self._chores.values():
                chore.cancel()
            for connection in self._connections:
                connection.close()
            await asyncio.gather(*self._chores.values(), asyncio.sleep(0), return_exceptions=True)
        self._settlements.give_up_all("the client is closed")
        _close_all(self._connections)

    async def check(self, api: str, attributes: Attributes, costs: Amounts = {}, *, can_wait: bool = False) -> Answer:
        """Charges all limits that apply, or none. `requests` costs 1 by default, other meters 0.

        With `can_wait`, the request may be allowed for later. Wait for the answer's `delay` then.
        The call itself then waits for a permit of a concurrency limit with `delay`, beyond the timeout.
        """
        flags = DETAILS | (CAN_WAIT if can_wait else 0)
        return await self._ask(api, lambda handle: requests.check(handle, attributes, costs, flags))

    async def peek(self, api: str, attributes: Attributes, costs: Amounts = {}, *, can_wait: bool = False) -> Answer:
        """Returns the decision that a check would get, and charges nothing."""
        flags = DETAILS | (CAN_WAIT if can_wait else 0)
        return await self._ask(api, lambda handle: requests.peek(handle, attributes, costs, flags))

    async def usage(self, api: str, attributes: Attributes) -> dict[str, Any]:
        """Returns the limits of a caller on all routes, as JSON that the caller may see. It charges nothing."""
        return await self._ask(api, lambda handle: requests.usage(handle, attributes))

    async def check_inline(self, *limits: Inline) -> Answer:
        """Checks limits that are not in the policy."""
        return await self._call(requests.check_inline(limits, NUMBERS))

    async def reserve(
        self, api: str, attributes: Attributes, costs: Amounts, *, at_least: Amounts = {}, lease: float | None = None
    ) -> AsyncReservation:
        """Sets estimated costs aside, or raises `Denied`. With `at_least`, less may be granted."""
        return await self._reserve(api, attributes, costs, at_least, lease)

    async def _reserve(
        self,
        api: str,
        attributes: Attributes,
        costs: Amounts,
        at_least: Amounts,
        lease: float | None,
        layout: int | None = None,
    ) -> AsyncReservation:
        """With `layout`, raises `_LayoutChanged` instead of sending the costs with a handle of another layout."""

        def request(handle: Handle) -> Request[Answer]:
            if layout not in (None, handle.layout):
                raise _LayoutChanged(f"the policy of `{api}` changed during the request")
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
        if answer.reservation:
            self._log.unknown_meters([*costs, *at_least], answer.granted)
        return AsyncReservation(self, answer, costs)

    async def report(self, api: str, attributes: Attributes, costs: Amounts = {}) -> int:
        """Charges the limits that count answered requests. Returns how many counters it charged."""
        return await self._ask(api, lambda handle: requests.report(handle, attributes, costs))

    async def adjust(
        self,
        api: str,
        attributes: Attributes,
        units: int,
        *,
        limit: str | None = None,
        charged: Answer | None = None,
        only: bool = False,
    ) -> int:
        """Charges more units, or refunds if `units` is negative. Returns how many counters it found.

        For a refund, pass the answer that charged the units as `charged`. Otherwise units that have
        already refilled are refunded a second time.

        A `limit` that is a link of a split chain stands for the chain from there on. With `only`, it
        stands for that link alone.
        """
        at = None if charged is None else charged.cluster_time_ns
        return await self._ask(api, lambda handle: requests.adjust(handle, attributes, units, limit, at, only))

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
        self._use_running_loop()
        task = background(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def _call(self, request: Request[T]) -> T:
        return await self._ask(None, lambda _: request)

    async def _settle(self, settlement: Settlement) -> Receipt:
        """Sends a settlement for its caller. If no answer comes, it raises and keeps the settlement."""
        settlements = self._settlements
        try:
            receipt = await self._call(settlement.request)
        except Unavailable as error:
            settlements.keep(settlement, lambda request: self._perform(None, lambda _: request), error)
            raise
        except asyncio.CancelledError:
            settlements.give_up(settlement, "the event loop has ended")
            raise
        settlements.forget(settlement)
        return receipt

    async def _ask(self, api: str | None, request: Callable[[Any], Request[T]]) -> T:
        """Performs a request of the application, and logs if it gets no decision."""
        try:
            result = await self._perform(api, request)
        except Queued as queued:
            assert api
            waiter = Waiter(self, api, request, queued)
            result = await waiter.decide()
            if not waiter.has_decision:
                return result
        except Unavailable as error:
            error.allowed = api in self._handles and self._handles[api].allows_when_unavailable
            advice = "may pass" if error.allowed else "must not pass"
            self._log.warn(UNDECIDED, str(error) if api is None else f"{error}; a request to `{api}` {advice}")
            raise
        if isinstance(result, Answer):
            self._log.answered(api or "inline limits", failed_open=result.failed_open, is_local=result.is_local)
        elif not self._outage.node:
            self._log.decided()
        return result

    async def _perform(
        self,
        api: str | None,
        request: Callable[[Any], Request[T]],
        *,
        patient: bool = False,
        kept: _Tries | None = None,
    ) -> T:
        """Sends a request. With an API, `request` gets its handle, which is prepared if it is new or stale.

        A check with CAN_WAIT may raise `Queued`, and must then go on in a `Waiter`, which passes
        `Queued.kept` to the next attempt.
        """
        self._use_running_loop()
        if self._down and not patient:
            raise self._why_down()
        if self._fail_fast and self._waiting >= WAITING_MAX:
            raise Unavailable(f"no server decided the request: {WAITING_MAX} others are waiting")
        tries = kept or _Tries(0.0, patient, process=self._process)
        tries.ends_at, tries.is_spent = time.monotonic() + self._timeout, False
        in_flight, has_place = self._in_flight, False
        self._waiting += 1
        try:
            # This wait needs no timer. The requests that are in flight came earlier, so they end earlier.
            has_place = await in_flight.acquire()
            while True:
                handle = None if api is None else self._handles.get(api)
                try:
                    if handle or api is None:
                        tries.result = result = await self._retry(request(handle), tries, api)
                        return result
                except Refused as refused:
                    if api is None or refused.code not in (Code.STALE_HANDLE, Code.UNKNOWN_HANDLE):
                        raise
                if self._handles.get(api) is handle:
                    await self._prepare(api, _Tries(tries.ends_at, patient, process=tries.process))
        except Queued as queued:
            if tries.may_be_performed:
                kept = queued.kept = tries
            raise
        finally:
            if has_place:
                in_flight.release()
            if in_flight is self._in_flight:
                self._waiting -= 1
            if not kept:
                self._end_tries(tries)

    def _end_tries(self, tries: _Tries) -> None:
        tries.has_ended = True
        _drop_id(tries)
        for answer in tries.late:
            self._give_back(answer, tries)

    async def _prepare(self, api: str, tries: _Tries) -> None:
        self._handles[api] = await self._retry(requests.prepare(api), tries, None)

    async def _retry(self, request: Request[T], tries: _Tries, api: str | None) -> T:
        problem, failures = "no answer came", 0
        failed_open: list[T] = []
        untrusted: Untrusted | None = None
        while (now := time.monotonic()) < tries.ends_at:
            if tries.process != forks.current_process():
                problem = "the request began before a fork, so only the parent process sends it"
                break
            if self._down and not tries.is_patient:
                raise self._why_down()
            ends_at = self._plan(request, tries, now)
            connection = self._outage.connection if tries.is_last else self._connection
            needs_id = request.takes_id and not tries.id and not tries.is_last
            try:
                if not connection or not connection.takes_requests:
                    connection = None
                    name, connect = ("local", self._connect_local) if tries.is_last else ("connect", self._connect)
                    await _finish(self._chore(name, connect), ends_at)
                elif self._drain and request.op not in _GO_FIRST and not tries.is_last:
                    await _finish(self._drain, ends_at)
                elif needs_id and (not self._session or self._session.is_full()):
                    await _finish(self._chore("session", self._open_session), ends_at)
                else:
                    return await self._try(connection, request, tries, api, now, ends_at)
                continue
            except _FailedOpen as answer:
                problem, failed_open = "the nodes have no quorum", [answer.args[0]]
            except OSError as error:
                problem = str(error) or problem
                if self._fail_fast and is_untrusted(error):
                    untrusted = Untrusted(error)
                if connection and tries.is_last:
                    self._outage.forget(connection.address)
                if connection:
                    self._retire_unless_slow(connection, now, error)
            except Refused as refused:
                problem = str(refused)
                if refused.code in (Code.UNKNOWN_SESSION, Code.STALE_SEQUENCE):
                    if tries.id and self._session and tries.id[0] == self._session.number:
                        self._session = None
                    if tries.may_be_performed:
                        break
                    _drop_id(tries)
                elif tries.is_spent:
                    self._answered_at = now
                elif self._has_node_failed(refused):
                    if connection:
                        connection.retire()
                elif refused.code == Code.FORBIDDEN and connection and self._has_stale_token(connection):
                    # When a token is replaced, its connections stay open but lose their permissions.
                    connection.retire()
                    continue
                elif refused.code == Code.TABLE_FULL and self._fail_fast:
                    self._answered_at = now
                    break
                elif refused.code not in NODE_BUSY:
                    self._answered_at = now
                    if refused.code == Code.UNAUTHENTICATED:
                        self._go_down(refused)
                    raise
            if tries.is_spent and time.monotonic() < tries.ends_at:
                break
            failures += 1
            if failures >= self._nodes:
                # A wrong certificate of one node counts only if all other nodes fail too.
                if untrusted:
                    self._go_down(untrusted)
                    raise untrusted
                await asyncio.sleep(min(RETRY_PAUSE, tries.ends_at - time.monotonic()))
        else:
            # If the event loop stood still beyond the deadline, the servers may have done nothing wrong.
            is_silent = self._answered_at < tries.ends_at - self._timeout and not self._outage.last_resort()
            if is_silent and now < tries.ends_at + STALL:
                self._go_down(ConnectionError(problem))
        if failed_open and not request.flags & RESUMED:
            return failed_open[0]
        raise Unavailable(f"no server decided the request: {problem}")

    def _retire_unless_slow(self, connection: Connection, sent_at: float, error: OSError) -> None:
        # A single server that answers other requests is only slow, and there is no better one.
        if self._nodes > 1 or connection.heard_at < sent_at or isinstance(error, BadAnswer):
            connection.retire()

    def _plan(self, request: Request[T], tries: _Tries, now: float) -> float:
        """Chooses whether the next try is the last, which gets a quarter of the timeout. Returns when it must end."""
        node = self._outage.last_resort()
        tries.is_last = False
        if not node or tries.is_patient or request.flags & RESUMED:
            return tries.ends_at
        last_at = tries.ends_at - self._timeout / 4
        if now >= last_at:
            self._go_local(node)
        if not self._outage.node:
            # A try that is cut short still gets the time that an answer needs.
            return max(last_at, now + self._timeout / 16)
        tries.is_last = request.op in _TAKES_LAST_TRY
        if self._fail_fast and not tries.is_last:
            raise Unavailable("no server decided the request: the nodes have no quorum")
        return tries.ends_at

    async def _try(
        self, connection: Connection, request: Request[T], tries: _Tries, api: str | None, now: float, ends_at: float
    ) -> T:
        hints, left = 0, min(ends_at - now, self._try_timeout)
        if tries.is_last:
            hints, left = LAST_TRY, ends_at - now
            if not tries.may_be_performed:
                _drop_id(tries)
        elif not tries.id and request.takes_id and (session := self._session):
            session.sequence += 1
            session.unanswered[session.sequence] = None
            tries.id, tries.unanswered = (session.number, session.sequence), session.unanswered
            if now - self._kept_alive_at >= KEEP_ALIVE:
                self._kept_alive_at = now
            elif request.op == CHECK:
                hints = MAY_FORGET_ID
        handle = self._handles.get(api or "")
        late = functools.partial(self._handle_late, tries, handle, connection) if request.op in _TAKES_LEASE else None
        is_resumed = request.flags & RESUMED
        asks_leader = not (tries.is_last or is_resumed) and self._preference.take_turn(request.op, connection.address, now)
        sent = connection.send(request, tries.id, left, hints | NO_FORWARD if asks_leader else hints, now + left, late)
        before, tries.may_be_performed, tries.is_spent = tries.may_be_performed, True, tries.is_last
        try:
            frame = await sent
            if asks_leader and (leader := self._preference.handle_reply(frame)):
                self._chore("follow", functools.partial(self._follow, connection, leader))
                sent = connection.send(request, tries.id, left, hints, now + left, late)
                frame = await sent
            result = request.answer(frame)
        except Refused as refused:
            tries.may_be_performed = before or refused.code in IN_DOUBT or not isinstance(refused.code, Code)
            tries.is_spent &= refused.code in CANNOT_DECIDE | IN_DOUBT
            if refused.code in CANNOT_DECIDE:
                self._outage.note_refusal(connection)
            raise
        except asyncio.CancelledError:
            if late and sent.done() and not sent.cancelled() and not sent.exception():
                late(sent.result())
            raise
        if tries.is_last:
            if request.op in _DECISIONS and any(frame[_LOG_INDEX]) and connection is self._outage.connection:
                # The node decides exactly again, so its connection becomes the usual one.
                self._connection, self._outage.connection = connection, self._connection
                self._outage.end()
        elif late and self._fail_fast and self._nodes > 1 and _has_no_quorum(frame):
            self._outage.note_refusal(connection)
            connection.retire()
            raise _FailedOpen(result)
        elif late and is_resumed and _flags(frame) & FAILED_OPEN and not any(frame[_LOG_INDEX]):
            late(frame)
            raise Unavailable("no server decided the request: the server failed open")
        if request.op in _TAKES_LEASE:
            self._preference.note(frame)
        if request.op != requests.PREPARE:
            self._answered_at = connection.heard_at
        # A new policy can keep the handle valid, and still change what to do without a decision.
        if api and handle and late and int.from_bytes(frame[_POLICY_VERSION], "little") != handle.policy_version:
            self._refresh(api)
        if request.flags & CAN_WAIT and _flags(frame) & WAITING and request.op == CHECK:
            tries.may_be_performed = before
            raise Queued(connection, frame, result)
        return result

    def _has_node_failed(self, refused: Refused) -> bool:
        is_rare = refused.code in (Code.NOT_LEADER, Code.DISK_FULL) or not isinstance(refused.code, Code)
        is_busy = refused.code == Code.OVERLOADED and self._nodes > 1
        return refused.code in NODE_FAILED or is_busy or (self._fail_fast and is_rare)

    def _handle_late(self, tries: _Tries, handle: Handle | None, connection: Connection, frame: bytes) -> None:
        _, op, flags, _ = requests.HEADER.unpack_from(frame)
        if op ^ requests.ANSWER not in _TAKES_LEASE:
            return
        if flags & WAITING:
            return Queued(connection, frame).leave()
        answer = Answer.read(Reader(frame[requests.HEADER.size :], flags), handle)
        if tries.has_ended:
            self._give_back(answer, tries)
        else:
            tries.late += (answer,)
            if answer.permit:
                tries.has_won = True
                if tries.on_win:
                    tries.on_win()

    def _give_back(self, late: Answer, tries: _Tries) -> None:
        """Ends the lease in a late answer, unless another try has brought the same one to the caller."""
        if tries.process != forks.current_process():
            return
        for name, end in ("permit", requests.release), ("reservation", requests.cancel):
            lease, kept = getattr(late, name), getattr(tries.result, name, None)
            if lease and not (kept and kept.id == lease.id):
                self._spawn(self._deliver(end(lease.id), f"give back a {name}"))

    async def _deliver(self, request: Request[T], purpose: str) -> T | None:
        """Sends a request about a lease that no caller waits for."""
        try:
            return await self._perform(None, lambda _: request, patient=True)
        except Error as error:
            self._log.warn(purpose, f"could not {purpose}: {error}")
            return None

    def _chore(self, name: str, work: Callable[[], Coroutine[Any, Any, None]]) -> asyncio.Task[Exception | None]:
        """Starts work that serves all requests, unless it is running. The task's result is its error."""

        async def run() -> Exception | None:
            try:
                await work()
            except TimeoutError:
                return TimeoutError("no answer came")
            except (OSError, ValueError, Error) as error:
                return error
            return None

        if name not in self._chores or self._chores[name].done():
            self._chores[name] = background(run())
        return self._chores[name]

    def _refresh(self, api: str) -> None:
        self._chore(f"prepare {api}", lambda: self._prepare(api, _Tries(time.monotonic() + self._timeout, False)))

    async def _connect(self) -> None:
        connection = await self._open(next(self._addresses))
        if self._connection:
            self._connection.retire()
        self._connection = connection

    async def _follow(self, old: Connection, leader: int) -> None:
        """Moves to the leader if it is near, unless requests fail over meanwhile. Those in flight end on `old`."""
        address = await self._preference.find(leader, old.address, self._credentials)
        if not address:
            return
        connection = await self._open(address)
        # Behind a balancer, each connection may lead to another node.
        if connection.node != leader or self._connection is not old or not old.takes_requests:
            connection.close()
            return
        self._connection = connection
        old.retire()
        # If the leader fails, the node after it is next.
        while next(self._addresses) != address:
            pass

        if ahead := old.in_flight(_GO_FIRST):
            self._drain = asyncio.current_task()
            try:
                await asyncio.wait(ahead, timeout=self._timeout * DRAIN_PART_MAX)
            finally:
                self._drain = None

    async def _connect_local(self) -> None:
        if node := self._outage.node:
            connection = await self._open(node)
            if self._outage.node == node:
                self._outage.connection = connection
            else:
                connection.retire()

    def _reload_credentials(self) -> None:
        if problem := self._credentials.renew():
            self._log.warn("credentials", f"cannot read the certificates or the token, so the old ones stay: {problem}")

    def _has_stale_token(self, connection: Connection) -> bool:
        self._reload_credentials()
        return connection.token != self._credentials.token

    async def _open(self, address: Address) -> Connection:
        self._reload_credentials()
        tls, token = self._credentials.tls, self._credentials.token
        patience = self._try_timeout + (TOKEN_DELAY if token and self._down else 0)
        opening = Connection.open(address, tls, token, _HELLO_FLAGS)
        try:
            connection = await asyncio.wait_for(opening, patience)
        except (OSError, Error):
            self._outage.forget(address)
            raise
        self._connections[:] = [each for each in self._connections if not each.is_closed] + [connection]
        if len(self._connections) > CONNECTIONS_MAX:
            self._connections.pop(self._connections[0] is self._outage.connection).close()
        return connection

    async def _open_session(self) -> None:
        assert self._connection
        connection, request = self._connection, Request(requests.SESSION, lambda reader: reader.take("QI"))
        try:
            frame = await connection.send(request, ends_at=time.monotonic() + self._try_timeout)
            number, window = request.answer(frame)
        except (OSError, Refused) as error:
            if isinstance(error, Refused) and error.code in CANNOT_DECIDE:
                self._outage.note_refusal(connection)
            if not isinstance(error, Refused) or self._has_node_failed(error):
                connection.retire()
            raise
        self._session, self._kept_alive_at = _Session(number, window), time.monotonic()

    def _go_down(self, why: Exception) -> None:
        if self._fail_fast and not self._down:
            self._down = why
            self._log.outage_begins()
            self._probe_later()

    async def _begin_down(self, why: Exception, patience: float) -> None:
        """Takes over that Tollkeeper is down, unless one of the nodes answers a probe in time."""
        self._go_down(why)
        ends_at = time.monotonic() + patience
        for _ in range(self._nodes):
            if self._down and time.monotonic() < ends_at:
                await _finish(self._chore("probe", self._probe), ends_at)

    def _go_local(self, node: Address) -> None:
        if not self._outage.node:
            self._outage.node = node
            self._probe_later()

    def _why_down(self) -> Exception:
        if isinstance(self._down, Refused):
            return self._down.with_traceback(None)
        return Unavailable(f"no server decided the request: {self._down}")

    def _probe_later(self) -> None:
        # The timer must not keep a client alive that the application has dropped.
        def probe() -> None:
            if (client := weak()) and (client._down or client._outage.node) and client._loop is loop:
                client._chore("probe", client._probe)

        weak, loop = weakref.ref(self), asyncio.get_running_loop()
        pause = PROBE_PAUSE if self._down else LOCAL_PROBE_PERIOD / self._nodes
        if self._probe_timer:
            self._probe_timer.cancel()
        self._probe_timer = loop.call_later(TOKEN_DELAY if isinstance(self._down, Refused) else pause, probe)

    async def _probe(self) -> None:
        error = None
        if not self._connection or not self._connection.takes_requests:
            error = await self._chore("connect", self._connect)
        error = error or await self._chore("session", self._open_session)
        if is_untrusted(error):
            error = Untrusted(error)
        code = error.code if isinstance(error, Refused) else None
        # A principal that may only peek gets no session, but the server is there.
        if not error or code == Code.FORBIDDEN:
            self._down, self._answered_at = None, time.monotonic()
            self._outage.end()
            return
        if code == Code.UNAUTHENTICATED and self._down:
            self._down = error
        elif code in CANNOT_DECIDE and self._down and (node := self._outage.last_resort()):
            self._down, self._answered_at, self._outage.node = None, time.monotonic(), node
        self._probe_later()


class AsyncReservation:
    """Units that are set aside. Only the first `settle` or `cancel` counts.

    If a `with` block calls neither, it cancels on an exception, and otherwise charges the estimate.
    A child process that was forked inside the block does nothing when it leaves the block.
    If no limit applies, everything is granted and the methods send nothing.
    If `settle` or `cancel` raises `Unavailable`, the client keeps trying in the background.
    """

    def __init__(self, client: AsyncClient, answer: Answer, costs: Amounts) -> None:
        self.answer = answer
        self.granted = {**costs, **answer.granted}
        self._client = client
        self._ending: Settlement | None = None
        self._entered_in = forks.current_process()

    async def __aenter__(self) -> AsyncReservation:
        self._entered_in = forks.current_process()
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if self._ending or self._entered_in != forks.current_process():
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
            self._client._log.unknown_meters([*totals, *at_least], self.answer.granted)
            request = requests.prolong(held.id, self._limited(totals), at_least, lease)
            receipt = await self._client._call(request)
            if receipt.state != State.OPEN:
                return False
            granted |= receipt.granted
        self.granted |= granted
        return True

    async def settle(self, costs: Amounts = {}) -> State:
        """Charges the real costs. A meter that is not named costs what was reserved."""
        return await self._end(lambda id: self._settlement(id, costs))

    async def cancel(self) -> State:
        """Gives all units back."""
        return await self._end(lambda id: Settlement(requests.cancel(id), f"cancel {id.hex()}"))

    async def _end(self, settlement: Callable[[bytes], Settlement]) -> State:
        if not self.answer.reservation:
            return State.CLOSED
        self._ending = self._ending or settlement(self.answer.reservation.id)
        receipt = await asyncio.shield(self._client._spawn(self._client._settle(self._ending)))
        return receipt.state

    def _settlement(self, id: bytes, costs: Amounts) -> Settlement:
        self._client._log.unknown_meters(costs, self.answer.granted)
        costs = self._limited(costs)
        text = "".join(f" --cost {meter}={cost}" for meter, cost in costs.items())
        return Settlement(requests.settle(id, costs), f"settle {id.hex()}{text}")

    def _limited(self, costs: Amounts) -> Amounts:
        return {meter: cost for meter, cost in costs.items() if meter in self.answer.granted}


async def _finish(chore: asyncio.Task[Exception | None], ends_at: float) -> None:
    """Waits for a chore until `ends_at`, and raises its error. The chore goes on for other requests."""
    await asyncio.wait([chore], timeout=ends_at - time.monotonic())
    if chore.done() and not chore.cancelled() and (error := chore.result()):
        raise error.with_traceback(None)


def _flags(frame: bytes) -> int:
    return frame[6] | frame[7] << 8


def _has_no_quorum(frame: bytes) -> bool:
    is_counted = any(frame[_LOG_INDEX]) or int.from_bytes(frame[_POSITION], "little") == LOCAL_POSITION
    return bool(_flags(frame) & FAILED_OPEN) and not is_counted


def _drop_id(tries: _Tries) -> None:
    if tries.id and tries.unanswered:
        del tries.unanswered[tries.id[1]]
    tries.id = None


def _close_all(connections: list[Connection]) -> None:
    while connections:
        connections.pop().close_from_any_thread()
