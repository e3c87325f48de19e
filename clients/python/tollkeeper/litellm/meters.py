"""Reservation of usage on the meters that the policy defines."""

from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from dataclasses import dataclass

from ..answers import Code, Error, Handle, Refused, Retry
from ..client import AsyncClient, AsyncReservation, _LayoutChanged
from ..requests import prepare
from . import catalog, probes
from .probes import Attributes, Inconclusive, Obstacle
from .sums import PEEK_FORBIDDEN, has_unit_weights, meters_by_limit
from .usage import PARTS, TOTALS, USAGE_METERS, Usage

# The maximum number of attempts to decide a call. Each concurrent policy change causes a retry.
ATTEMPTS_MAX = 4


class UnknownMeters(Exception):
    """The policy would bill nothing, because it uses none of the adapter's meters."""


class MisnamedSum(Exception):
    """The policy would bill incorrectly, because a weighted sum has the same name as a meter that the adapter sends."""


@dataclass
class Meters:
    """The mapping from usage to the meters of one API, with checks that the policy can be enforced."""

    client: AsyncClient
    api: str
    lease: float
    always_sends_parts: bool
    # False for calls that are charged only on the `requests` meter.
    sends_usage: bool = True

    async def reserve(
        self, attributes: Attributes, usage: Usage, requests: int, obstacles: Collection[Obstacle] = ()
    ) -> AsyncReservation:
        """Reserve `usage`. Raise an error instead if an applicable limit would be charged incorrectly."""
        return await self._with_current_handle(
            lambda handle: self._reserve(handle, attributes, usage, requests, obstacles)
        )

    async def check(self, attributes: Attributes, obstacles: Collection[Obstacle]) -> None:
        """Raise an error if a limit depends, or may depend, on usage that cannot be measured. Charge nothing."""
        # A handle without usage meters triggers no peek, so only a refresh can reveal that the handle is stale.
        await self._refresh_handle()
        await self._with_current_handle(lambda handle: self._check(handle, attributes, obstacles))

    async def can_ever_fit(self, attributes: Attributes, usage: Usage) -> bool:
        """Return False if a limit would deny `usage` however long the caller waits. Charge nothing.

        Errors are left to the reservation, which reports them.
        """
        try:
            if self.api not in self.client._handles:
                await self._refresh_handle()
            # The handle may be stale, so a peek that refreshes the handle is repeated.
            for _ in range(ATTEMPTS_MAX):
                meters = self.client._handles[self.api].meters
                answer = await self.client.peek(self.api, attributes, {"requests": 0} | self.amounts(usage, meters))
                if self.client._handles[self.api].meters == meters:
                    break
        except Error:
            return True
        return answer.retry != Retry.NEVER

    async def _with_current_handle[T](self, decide: Callable[[Handle], Awaitable[T]]) -> T:
        """Run `decide`, and retry if the handle was stale, because costs and rejections depend on the handle."""
        if self.api not in self.client._handles:
            await self._refresh_handle()
        for _ in range(ATTEMPTS_MAX):
            handle = self.client._handles[self.api]
            try:
                return await decide(handle)
            except _LayoutChanged:
                continue
            except catalog.Unmeterable, MisnamedSum, UnknownMeters:
                # The handle may be stale, because cached results and forbidden peeks do not validate the handle.
                with suppress(Error):
                    await self._refresh_handle()
                if self.client._handles[self.api] == handle:
                    raise
        raise Error(f"the policy of `{self.api}` changed during each of {ATTEMPTS_MAX} attempts")

    async def _refresh_handle(self) -> None:
        self.client._handles[self.api] = await self.client._ask(self.api, lambda _: prepare(self.api))

    async def _reserve(
        self, handle: Handle, attributes: Attributes, usage: Usage, requests: int, obstacles: Collection[Obstacle]
    ) -> AsyncReservation:
        try:
            await self._check_limits(attributes, obstacles)
            is_checked = True
        except Inconclusive:
            is_checked = False
        await self._check_sums(attributes)

        amounts = self.amounts(usage, handle.meters)
        if not amounts or (not requests and "requests" in handle.meters):
            amounts["requests"] = requests
        reservation = await self.client._reserve(self.api, attributes, amounts, {}, self.lease, handle.layout)

        # Check again if the peeks predicted a denial or an outage that did not occur. Even if no limit applies to the
        # call's own attributes, a limit may apply to another model that the call can use.
        if not is_checked and (reservation.answer.reservation or not reservation.answer.failed_open):
            try:
                await self._check(handle, attributes, obstacles)
            except BaseException:
                with suppress(Error):
                    await reservation.cancel()
                raise
        return reservation

    async def _check(self, handle: Handle, attributes: Attributes, obstacles: Collection[Obstacle]) -> None:
        try:
            await self._check_limits(attributes, obstacles)
        except probes.FailedOpen:
            pass
        except Inconclusive:
            for obstacle in obstacles:
                catalog.admit(obstacle.kind)
        if self.client._handles[self.api].layout != handle.layout:
            raise _LayoutChanged

    async def _check_limits(self, attributes: Attributes, obstacles: Collection[Obstacle]) -> None:
        for obstacle in obstacles:
            if obstacle.kind not in catalog.UNMETERED and await self._is_blocking(attributes, obstacle):
                raise catalog.Unmeterable(obstacle.kind)

        meters = set(self.client._handles[self.api].meters) - {"requests"}
        if meters and not meters & USAGE_METERS and await self._needs_unknown(attributes, meters):
            raise UnknownMeters(
                f"the policy has the meters {sorted(meters)}, but the adapter sends only {sorted(USAGE_METERS)}"
            )

    async def _is_blocking(self, attributes: Attributes, obstacle: Obstacle) -> bool:
        try:
            if obstacle.kind == "no_tokens":
                if await probes.has_weighted_tokens(self.client, self.api, attributes):
                    return True
                # A policy that meters cost in dollars can still limit a model that reports no tokens.
                if "microdollars" in self.client._handles[self.api].meters:
                    return False
            return await probes.is_blocking(self.client, self.api, attributes, obstacle)
        except Refused as refused:
            self._handle_probe_error(refused)
            return True

    async def _needs_unknown(self, attributes: Attributes, meters: set[str]) -> bool:
        try:
            found = await probes.probe(self.client, self.api, attributes, meters)
        except Refused as refused:
            self._handle_probe_error(refused)
            return False
        # A meter that also reacts to the known meters, such as `requests`, is a weighted sum of those meters.
        if found.reads_missing - found.reads_known:
            return True
        await probes.resolve_silent_limits(self.client, self.api, attributes, meters, found)
        return bool(found.unlimited)

    def _handle_probe_error(self, refused: Refused) -> None:
        """Raise an error, unless the probe failed for lack of the `peek` permission.

        A missing attribute raises `Inconclusive`, which leaves the error to the reservation, where the server logs it.
        """
        if refused.code == Code.BAD_ATTRIBUTE:
            raise Inconclusive from refused
        if refused.code != Code.FORBIDDEN:
            raise refused
        self.warn(PEEK_FORBIDDEN)

    async def _check_sums(self, attributes: Attributes) -> None:
        ours = USAGE_METERS
        in_policy = self.client._handles[self.api].meters
        if not self.sends_usage or len(ours.intersection(in_policy)) < 2:
            return

        for limit, meters in (await meters_by_limit(self.client, self.api, attributes)).items():
            if len(meters) > 1 and meters <= ours and not await self._is_plain_total(attributes, meters):
                raise MisnamedSum(
                    f"the limit `{limit}` counts a weighted sum that is named like one of the adapter's meters "
                    f"{sorted(meters)}; give the sum a name of its own, such as `price`"
                )
            if meters & TOTALS and len(meters & ours) > 1 and not meters <= ours:
                self.warn(f"the limit `{limit}` adds up {sorted(meters & ours)}, so it counts the same tokens twice")
            if "cache_write" in in_policy and "input" in meters and len(meters) > 1 and "cache_write" not in meters:
                self.warn(f"the sum of the limit `{limit}` has no weight for `cache_write`, so cache writes are free")

    async def _is_plain_total(self, attributes: Attributes, meters: set[str]) -> bool:
        """Return whether `meters` form an unweighted sum named `tokens`, so that charging only the total is correct."""
        if meters - {"cached", "cache_write"} != {"tokens", "input", "output"}:
            return False
        sends_parts = self.amounts(Usage(), self.client._handles[self.api].meters).keys() & PARTS
        return not sends_parts and await has_unit_weights(self.client, self.api, attributes, meters & PARTS)

    def amounts(self, usage: Usage, meters: Collection[str]) -> dict[str, int]:
        """Convert `usage` to amounts for `meters`.

        The token parts are omitted if a total may be their sum, unless `always_sends_parts` is set.
        """
        sent = set(meters)
        own = sent - TOTALS - PARTS - {"requests"}
        if own and not sent & PARTS:
            self.warn(
                f"the meters {sorted(own)} get nothing, unless they are sums of `requests`, `tokens` or `microdollars`"
            )

        # Probes cannot detect a sum on an unlimited quota. If such a sum had the name of a total, sending both the
        # parts and the total would charge twice.
        if sent & PARTS and sent & TOTALS and not own and not self.always_sends_parts:
            self.warn(
                "`input`, `output`, `cached` and `cache_write` are not sent, because `tokens` or `microdollars` may be "
                "their sum; give the sum another name, or set TOLLKEEPER_TOKEN_PARTS=1 if there is none"
            )
            sent -= PARTS
        elif sent & PARTS and sent & TOTALS:
            self.warn(
                "both the parts and the totals of tokens are sent; that is right unless a weighted sum is named "
                "`tokens` or `microdollars`, which would count twice"
            )
        return usage.amounts(sent)

    def warn(self, text: str) -> None:
        """Log `text` once per client."""
        self.client._log.once(text, text)
