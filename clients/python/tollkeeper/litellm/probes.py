"""Probes that determine whether a call's limits depend on usage that the adapter cannot report.

The protocol reveals which limits apply to a request, but not which meters the limits read. A probe therefore compares
three peeks, which charge nothing: one with no cost, one with a huge cost on the missing meters, and one with a huge
cost on the other meters. A limit that reads a meter either denies the huge cost or passes the cost to the next limit in
its fallback chain. If a limit reacts to no peek, the USAGE operation reports the limit's meter, provided that the
counter belongs to the caller.
"""

import asyncio
from collections.abc import Collection
from dataclasses import dataclass
from math import inf

from ..answers import Answer, Code, Refused
from ..client import AsyncClient
from .catalog import Unmeterable
from .sums import COST_MAX, peek_within_range
from .usage import PARTS, USAGE_METERS

Attributes = dict[str, str | None]

UNLIMITED = 2**64 - 1
# Higher than any realistic request quota, but low enough that the cost stays in range with typical weights.
KNOWN_METER_COST = COST_MAX >> 10
UNUSED_CALLER: Attributes = dict.fromkeys(("key", "team", "org", "user"), "tollkeeper-probe")
GENERIC_CALL: Attributes = {"method": "POST", "path": "/", "model": ""}


@dataclass(frozen=True)
class Obstacle:
    """A reason why a call cannot be metered."""

    kind: str  # The name to list in TOLLKEEPER_UNMETERED.
    missing_meters: frozenset[str] = USAGE_METERS
    other_models: frozenset[str] = frozenset()  # Models that may serve the call, other than its `model` attribute.
    replaces_model: bool = False  # True if even the request count would be charged to the wrong model.
    any_model: bool = False  # True if the call may also use models that `other_models` cannot list.


@dataclass
class Probe:
    """The limits that apply to a request, grouped by how they respond to probe costs."""

    reads_missing: set[str]  # Excludes limits in shadow mode.
    reads_known: set[str]
    # Unlimited `fixed` and `calendar` quotas, which never deny but still count usage that may be billed.
    unlimited: set[str]
    # Limits that ignore a peek's cost, because they charge nothing for this request or are charged after the fact.
    unresponsive: set[str]


class Inconclusive(Exception):
    """The peeks gave no information, for example because the request is denied at any cost."""


class FailedOpen(Inconclusive):
    """The server could not decide the peeks, and failed open according to `when_unavailable`."""


async def is_blocking(client: AsyncClient, api: str, attributes: Attributes, obstacle: Obstacle) -> bool:
    """Return whether allowing the call despite `obstacle` would undercharge a limit.

    Raises `Unmeterable`, naming the limits, if undercharging can be neither confirmed nor ruled out.
    """
    handle = client._handles[api]
    reads_model = "model" in handle.deciding_attributes
    models = obstacle.other_models - {attributes.get("model")} if reads_model else frozenset()
    requests = [attributes, *(attributes | {"model": model} for model in models)]

    checks = []
    if obstacle.missing_meters.intersection(handle.meters):
        checks.append(_needs_meters(client, api, requests, obstacle))
    if obstacle.replaces_model and reads_model:
        checks.append(_needs_model(client, api, requests))

    results = await asyncio.gather(*checks, return_exceptions=True)
    if True in results:
        return True
    for result in results:
        if isinstance(result, BaseException):
            raise result
    return False


async def has_weighted_tokens(client: AsyncClient, api: str, attributes: Attributes) -> bool:
    """Return whether a limit counts a weighted sum that has tokens but no `microdollars`.

    Such a limit would charge nothing for a model that reports no tokens. A limit counts a sum if the limit reacts to
    the sum's own name. Raises `Unmeterable`, naming the limits, if a limit may count such a sum.
    """
    meters = set(client._handles[api].meters)
    sums = meters - USAGE_METERS - {"requests"}
    tokens = meters & (PARTS | {"tokens"})
    if not sums or not tokens:
        return False

    probes = (probe(client, api, attributes, missing) for missing in (sums, tokens, {"microdollars"}))
    with_sums, with_tokens, with_dollars = await asyncio.gather(*probes)
    if with_sums.reads_missing & with_tokens.reads_missing - with_dollars.reads_missing:
        return True

    # Without the parts of tokens in the policy, a limit that ignores peeks most likely counts a sum of requests.
    if meters & PARTS:
        await resolve_silent_limits(client, api, attributes, sums, with_sums, meters - sums | {"requests"})
        _require_known_meters("no_tokens", with_sums)
    return False


async def probe(client: AsyncClient, api: str, attributes: Attributes, missing: Collection[str]) -> Probe:
    """Classify the request's limits by peeking with no cost, with the `missing` meters and with the known meters."""
    no_cost = {"requests": 0}
    known = {"requests", *USAGE_METERS}.difference(missing)
    costs = (no_cost, no_cost | dict.fromkeys(missing, COST_MAX), dict.fromkeys(known, KNOWN_METER_COST))
    answers = await asyncio.gather(*(peek_within_range(client, api, attributes, cost) for cost in costs))
    baseline, with_missing, with_known = answers
    _require_decisions(answers)
    if not baseline.allowed:
        raise Inconclusive

    reads_missing, reads_known = _reacting(baseline, with_missing), _reacting(baseline, with_known)
    silent = _names(baseline.limits) - reads_missing - reads_known
    finite = silent & _names([name for name, limit in baseline.limits.items() if limit.limit != UNLIMITED])
    windowed = silent & _names([name for name, limit in baseline.limits.items() if limit.reset_after != inf])

    # With spillover billing (`split`), the first limit of a chain allows a cost that spills into an unlimited limit.
    if len(finite) == 1 and with_known.limits.keys() > baseline.limits.keys():
        reads_known |= finite
        silent -= finite

    # If a limit denies but the request is allowed, the limit is in shadow mode.
    if with_missing.allowed and with_missing.limits.keys() == baseline.limits.keys():
        reads_missing = set()
    return Probe(reads_missing, reads_known, silent & windowed - finite, silent & finite)


async def resolve_silent_limits(
    client: AsyncClient,
    api: str,
    attributes: Attributes,
    missing: Collection[str],
    found: Probe,
    harmless_meters: Collection[str] = ("requests",),
) -> None:
    """Remove the limits that do not need the `missing` meters from `found.unlimited` and `found.unresponsive`.

    A limit that ignored one probe may reveal its meter for a request with a different quota or cost.
    """
    if found.unlimited or found.unresponsive:
        harmless = await _own_limits(client, api, attributes, harmless_meters)
        found.unlimited -= harmless
        found.unresponsive -= harmless

    for variation in (UNUSED_CALLER, GENERIC_CALL):
        if not found.unlimited and not found.unresponsive:
            return
        try:
            other = await probe(client, api, attributes | variation, missing)
        except Inconclusive:
            continue
        except Refused as refused:
            if refused.code != Code.BAD_ATTRIBUTE:
                raise
            continue
        found.unlimited -= other.reads_known - other.reads_missing
        # A finite quota that reacts to another request is not charged after the fact, so this request must be free.
        found.unresponsive -= other.reads_known | other.reads_missing


async def _own_limits(client: AsyncClient, api: str, attributes: Attributes, meters: Collection[str]) -> set[str]:
    """Return the caller's own enforced limits on one of `meters`."""
    try:
        usage = await client.usage(api, attributes)
    except Refused as refused:
        if refused.code != Code.BAD_ATTRIBUTE:
            raise
        return set()
    return _names([limit["name"] for limit in usage["limits"] if limit["meter"] in meters])


async def _needs_meters(client: AsyncClient, api: str, requests: list[Attributes], obstacle: Obstacle) -> bool:
    """Return whether a limit reads one of the obstacle's missing meters.

    Fails closed with `Unmeterable` if a limit's meter is unknown, because a rejected call gets noticed and an unbilled
    call does not.
    """
    missing = obstacle.missing_meters
    results = await asyncio.gather(*(probe(client, api, each, missing) for each in requests), return_exceptions=True)
    if any(isinstance(result, Probe) and result.reads_missing for result in results):
        return True

    harmless: set[str] = set()
    for request, found in zip(requests, results):
        if isinstance(found, BaseException):
            raise found
        harmless |= found.reads_known
        await resolve_silent_limits(client, api, request, missing, found)
        _require_known_meters(obstacle.kind, found)

    # A limit that no probe has matched may apply to a model that is not among the candidates.
    handle = client._handles[api]
    if obstacle.any_model and "model" in handle.deciding_attributes:
        unknown = handle.enforced_limits - harmless
        if unknown and (unknown := unknown - await _own_limits(client, api, requests[0], ["requests"])):
            raise Unmeterable(obstacle.kind, f"this call may use any model, so {_quoted(unknown)} may need its usage")
    return False


async def _needs_model(client: AsyncClient, api: str, requests: list[Attributes]) -> bool:
    """Return whether the model determines which limit, quota or counter applies."""
    answers = await asyncio.gather(*(client.peek(api, request, {"requests": 0}) for request in requests))
    _require_decisions(answers)
    if not all(answers):
        raise Inconclusive

    # A limit with `per = ["model"]` rejects or skips a request that has no model.
    try:
        answers.append(await client.peek(api, requests[0] | {"model": None}, {"requests": 0}))
    except Refused as refused:
        if refused.code != Code.BAD_ATTRIBUTE:
            raise
        return True
    quotas = [{name: limit.limit for name, limit in answer.limits.items()} for answer in answers]
    return any(quota != quotas[0] for quota in quotas)


def _require_known_meters(kind: str, found: Probe) -> None:
    if found.unlimited:
        raise Unmeterable(
            kind,
            f"cannot determine the meter of the unlimited quota in {_quoted(found.unlimited)}; "
            "if it counts only requests, give it a large finite quota",
        )
    if found.unresponsive:
        raise Unmeterable(kind, f"cannot rule out that {_quoted(found.unresponsive)} needs their usage")


def _require_decisions(answers: list[Answer]) -> None:
    if any(answer.failed_open and not answer.is_local for answer in answers):
        raise FailedOpen


def _reacting(baseline: Answer, answer: Answer) -> set[str]:
    denying = {name for name, limit in answer.limits.items() if not limit.allowed}
    return _names(denying | (baseline.limits.keys() ^ answer.limits.keys()))


def _quoted(limits: Collection[str]) -> str:
    return " or ".join(f"`{limit}`" for limit in sorted(limits))


def _names(windows: Collection[str]) -> set[str]:
    """Strip the window suffix from names such as `plan.day`, because all windows of a limit read the same meter."""
    return {window.partition(".")[0] for window in windows}
