"""Background retries, one at a time, for settlements and cancellations that got no response.

Retries are idempotent: the server ends a reservation only once, so nothing is charged twice.
"""

import asyncio
import atexit
import time
import weakref
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

from . import forks
from .answers import Error, Receipt, Refused, State
from .connection import background
from .log import Log
from .requests import Request

PENDING_MAX = 10_000
# The maximum lifetime of a reservation, plus the grace period for a late settlement. The maximum is used because only
# the server knows when a lease expires.
PENDING_SECONDS_MAX = 12 * 3600 + 600
PAUSE = 0.25


@dataclass(eq=False)
class Settlement:
    """A request to settle or cancel a reservation."""

    request: Request[Receipt]
    text: str  # The details that an operator needs to correct the charge manually.
    began_at: float = field(default_factory=time.monotonic)


Send = Callable[[Request[Receipt]], Awaitable[Receipt]]


class Settlements:
    """A client's bounded retry queue for settlements.

    A forked child's copy of the queue sends and logs nothing, because the parent process is still retrying.
    """

    def __init__(self, log: Log) -> None:
        self._log = log
        self._process = forks.current_process()
        self._pending: dict[Settlement, None] = {}  # An ordered set. The first entry is sent next.
        self._task: asyncio.Task[None] | None = None

    def keep(self, settlement: Settlement, send: Send, why: Error) -> None:
        """Queue `settlement` for retries through `send`. If the queue is full, log and drop the settlement."""
        if self._is_inherited():
            return
        if settlement not in self._pending and len(self._pending) >= PENDING_MAX:
            self.give_up(settlement, f"{PENDING_MAX} settlements are pending already")
            return
        self._log.warn("settlement", f"a settlement got no answer, so the client keeps trying: {why}")
        self._pending[settlement] = None
        _IN_USE.add(self)
        if not self._task or self._task.done():
            self._task = background(self._send_all(send))

    def forget(self, settlement: Settlement) -> None:
        """Remove `settlement` from the queue, if present."""
        self._pending.pop(settlement, None)

    def give_up(self, settlement: Settlement, reason: str) -> None:
        """Stop retrying `settlement`, and log its details with `reason`."""
        self.forget(settlement)
        if not self._is_inherited():
            self._log.always(f"stopped sending `{settlement.text}`, which may have counted: {reason}")

    def give_up_all(self, reason: str) -> None:
        """Stop retrying all pending settlements, and log each one with `reason`."""
        for settlement in list(self._pending):
            self.give_up(settlement, reason)

    async def close(self, ends_at: float) -> None:
        """Keep retrying until the monotonic time `ends_at`, then log and drop any remaining settlements."""
        if task := self._task:
            if self._pending:
                await asyncio.wait([task], timeout=ends_at - time.monotonic())
            self.give_up_all("the client is closed")
            task.cancel()
            await asyncio.wait([task])

    def _is_inherited(self) -> bool:
        return self._process != forks.current_process()

    async def _send_all(self, send: Send) -> None:
        try:
            while self._pending:
                await asyncio.sleep(PAUSE)
                while self._pending and await self._send_next(send):
                    pass
        finally:
            self.give_up_all("the event loop has ended")

    async def _send_next(self, send: Send) -> bool:
        """Retry the first pending settlement. Return True to continue immediately, or False to back off."""
        if self._is_inherited():
            self._pending.clear()
            return False
        settlement = next(iter(self._pending))
        if time.monotonic() - settlement.began_at >= PENDING_SECONDS_MAX:
            self.give_up(settlement, "no server answered in time")
            return True

        # Move the settlement to the back, so that one that always fails cannot block the others.
        self._pending[settlement] = self._pending.pop(settlement)
        try:
            receipt = await send(settlement.request)
        except Refused as refused:
            self.give_up(settlement, str(refused))
            return True
        except Error:
            return False

        if receipt.state == State.UNKNOWN and settlement in self._pending:
            self.give_up(settlement, "either an earlier try has counted, or the server has forgotten the reservation")
        self.forget(settlement)
        return True


_IN_USE: weakref.WeakSet[Settlements] = weakref.WeakSet()


@atexit.register
def _give_up_at_exit() -> None:
    for settlements in list(_IN_USE):
        settlements.give_up_all("the process ends")
