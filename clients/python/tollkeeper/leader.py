"""Leader discovery: when to ask whether the current node is the leader, and how to find the leader's address.

Requests never wait for the search. clients/BEHAVIOUR.md specifies the algorithm.
"""

import asyncio
import math
import struct
import time
from typing import NamedTuple

from .addresses import Address
from .answers import Code, Reader
from .connection import Connection
from .credentials import Credentials
from .requests import CHECK, CHECK_INLINE, ERROR, HEADER, PING, RESERVE, Request

# Discovery starts after this many decisions from the Raft log, with no decision from a quota share in between.
_LOG_ANSWERS_MIN = 16
# Bounds on the backoff, in seconds, between checks with NO_FORWARD. The backoff doubles with each NOT_LEADER error.
_ASK_PAUSE_MIN = 1.0
_ASK_PAUSE_MAX = 32.0
_SEARCH_SECONDS_MAX = 2.0
_PINGS = 5
# The leader counts as near if its round-trip time is at most twice the current node's, plus this many seconds.
_NEAR_MARGIN = 0.002

_POSITION_AND_LOG_INDEX = struct.Struct("<20xI8xQ")
_MEMORY_POSITION = 0xFFFF_FFFF


class _Distance(NamedTuple):
    node: int
    round_trip: float


class Preference:
    """The state that determines when a client looks for the leader, and whether the client switches to the leader."""

    def __init__(self, addresses: list[Address], *, is_on: bool) -> None:
        if not isinstance(is_on, bool):
            raise TypeError(f"`prefer_leader` must be True or False, but is {is_on!r}")
        self._addresses = addresses
        self._log_answers = 0
        self._ask_at = 0.0 if is_on and len(addresses) > 1 else math.inf
        self._pause = _ASK_PAUSE_MIN

    def note(self, decision: bytes) -> None:
        """Record whether `decision` went through the Raft log or was made from a quota share."""
        position, log_index = _POSITION_AND_LOG_INDEX.unpack_from(decision)
        if log_index:
            self._log_answers += 1
        elif position == _MEMORY_POSITION:
            self._log_answers = 0

    def take_turn(self, op: int, address: Address, now: float) -> bool:
        """Return whether to set NO_FORWARD on this request. At most one request per backoff interval is chosen."""
        if now < self._ask_at or self._log_answers < _LOG_ANSWERS_MIN:
            return False
        is_unix = isinstance(address, str)
        if is_unix or op not in (CHECK, CHECK_INLINE, RESERVE):
            return False
        self._ask_at = now + _ASK_PAUSE_MIN
        return True

    def handle_reply(self, frame: bytes) -> int | None:
        """Handle the response to a NO_FORWARD request. Return the leader's Raft node id on NOT_LEADER, or else None."""
        if HEADER.unpack_from(frame)[1] != ERROR:
            self._pause = _ASK_PAUSE_MIN
            return None
        reader = Reader(frame[HEADER.size :], 0)
        if reader.number("H14x") != Code.NOT_LEADER:
            return None
        self._pause = min(2 * self._pause, _ASK_PAUSE_MAX)
        self._ask_at = time.monotonic() + self._pause
        reader.text()
        return reader.number("4xQ")

    async def find(self, leader: int, in_use: Address, credentials: Credentials) -> Address | None:
        """Return the leader's address, or None if the leader is not a configured server or is not near."""
        # A reload error is ignored here. The next regular connection logs the error.
        credentials.renew()
        measuring = (_measure_in_time(address, credentials) for address in self._addresses)
        outcomes = zip(self._addresses, await asyncio.gather(*measuring, return_exceptions=True), strict=True)
        distances = {address: outcome for address, outcome in outcomes if isinstance(outcome, _Distance)}
        if in_use not in distances:
            return None
        near = 2 * distances[in_use].round_trip + _NEAR_MARGIN
        for address, distance in distances.items():
            if distance.node == leader and distance.round_trip <= near:
                return address
        return None


async def _measure_in_time(address: Address, credentials: Credentials) -> _Distance:
    return await asyncio.wait_for(_measure(address, credentials), _SEARCH_SECONDS_MAX)


async def _measure(address: Address, credentials: Credentials) -> _Distance:
    """Measure the round-trip time on a dedicated connection. On a busy connection, a PING waits for the Raft log."""
    connection = await Connection.open(address, credentials.tls, credentials.token)
    try:
        shortest = math.inf
        for _ in range(_PINGS):
            sent_at = time.perf_counter()
            await connection.call(Request(PING, lambda _: None, bytes(2)))
            shortest = min(shortest, time.perf_counter() - sent_at)
        return _Distance(connection.node, shortest)
    finally:
        connection.close()
