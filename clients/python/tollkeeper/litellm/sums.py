"""Detection of the meters that each limit sums. The server does not reveal which meters are weighted sums."""

import asyncio
import time
from collections import defaultdict
from collections.abc import Collection

from ..answers import Answer, Code, Refused
from ..client import AsyncClient

COST_MAX = 1 << 53
COST_DIVISOR = 16
# Weights have nine decimal places, so any weight below 1 reduces this amount by at least one unit.
WEIGHT_SCALE = 10**9
CALLERS_MAX = 10_000
AGE_SECONDS_MAX = 60
PEEK_FORBIDDEN = (
    "the adapter lacks the `peek` permission, so it cannot check the names of meters and sums, and refuses calls "
    "that it cannot meter if any limit in the policy counts usage"
)

_known: dict[object, tuple[float, dict[str, set[str]]]] = {}
_unit_weights: dict[object, tuple[float, bool]] = {}


async def meters_by_limit(client: AsyncClient, api: str, attributes: dict[str, str | None]) -> dict[str, set[str]]:
    """Return the meters that each limit reads, by limit name.

    A limit is considered to read a meter if the limit has capacity left but would deny the maximum cost on that meter.
    The result omits limits in shadow mode, and is empty if the client lacks the `peek` permission.
    """
    handle = client._handles[api]
    caller = _cache_key(client, api, attributes)
    if caller in _known and time.monotonic() - _known[caller][0] < AGE_SECONDS_MAX:
        return _known[caller][1]

    nothing = dict.fromkeys(handle.meters, 0)
    meters = [meter for meter in handle.meters if meter != "requests"]
    probes = [nothing, *(nothing | {meter: COST_MAX} for meter in meters)]
    if len(_known) >= CALLERS_MAX:
        _known.clear()
    try:
        idle, *answers = await asyncio.gather(*(peek_within_range(client, api, attributes, costs) for costs in probes))
    except Refused as refused:
        if refused.code != Code.FORBIDDEN:
            raise
        client._log.once(PEEK_FORBIDDEN, PEEK_FORBIDDEN)
        _known[caller] = (time.monotonic(), {})
        return {}

    in_shadow = {name for answer in answers if answer for name, limit in answer.limits.items() if not limit.allowed}
    with_room = {name for name, limit in idle.limits.items() if limit.allowed and limit.remaining}

    found: dict[str, set[str]] = defaultdict(set)
    for meter, answer in zip(meters, answers):
        for name, limit in answer.limits.items():
            if name in with_room - in_shadow and limit.remaining and not limit.allowed:
                found[name].add(meter)

    if with_room == idle.limits.keys() and not idle.failed_open:
        _known[caller] = (time.monotonic(), found)
    return found


async def has_unit_weights(
    client: AsyncClient, api: str, attributes: dict[str, str | None], parts: Collection[str]
) -> bool:
    """Return whether each of `parts` has weight 1 in the sum `tokens`.

    The server rejects a sum above COST_MAX. The probe costs are chosen so that a part with weight 1 brings the sum
    exactly to that boundary.
    """

    async def is_in_range(part: str, excess: int) -> bool:
        costs = {"requests": 0, "tokens": COST_MAX - WEIGHT_SCALE + excess, part: WEIGHT_SCALE}
        try:
            await client.peek(api, attributes, costs)
        except Refused as refused:
            if refused.code != Code.BAD_COST:
                raise
            return False
        return True

    key = (_cache_key(client, api, attributes), frozenset(parts))
    if key not in _unit_weights or time.monotonic() - _unit_weights[key][0] >= AGE_SECONDS_MAX:
        results = await asyncio.gather(*(is_in_range(part, excess) for part in parts for excess in (0, 1)))
        if len(_unit_weights) >= CALLERS_MAX:
            _unit_weights.clear()
        _unit_weights[key] = (time.monotonic(), results == [True, False] * len(parts))
    return _unit_weights[key][1]


async def peek_within_range(
    client: AsyncClient, api: str, attributes: dict[str, str | None], costs: dict[str, int]
) -> Answer:
    """Peek, scaling down `costs` until their weighted sum is within the range that the server accepts."""
    while True:
        try:
            return await client.peek(api, attributes, costs)
        except Refused as refused:
            if refused.code != Code.BAD_COST or not any(costs.values()):
                raise
        costs = {meter: cost // COST_DIVISOR for meter, cost in costs.items()}


def _cache_key(client: AsyncClient, api: str, attributes: dict[str, str | None]) -> object:
    handle = client._handles[api]
    return (api, handle.layout, handle.policy_version, *map(attributes.get, handle.attributes))
