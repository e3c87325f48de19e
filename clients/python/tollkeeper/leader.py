"""Says when to ask the node in use whether it leads, and finds the leader's address.

No request waits for that. The rule is in clients/BEHAVIOUR.md.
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

# How many answers must come from the log, with none from memory between them.
_LOG_ANSWERS_MIN = 16
# The seconds between two checks with NO_FORWARD double with each NOT_LEADER.
_ASK_PAUSE_MIN = 1.0
_ASK_PAUSE_MAX = 32.0
_SEARCH_SECONDS_MAX = 2.0
_PINGS = 5
# The leader is near if its round trip is at most twice that of the node in use, plus these seconds.
_NEAR_MARGIN = 0.002

_POSITION_AND_LOG_INDEX = struct.Struct("<20xI8xQ")
_MEMORY_POSITION = 0xFFFF_FFFF


class _Distance(NamedTuple):
    node: int
    round_trip: float


class Preference:
    def __init__(self, addresses: list[Address], *, is_on: bool) -> None:
        if not isinstance(is_on, bool):
            raise TypeError(f"`prefer_leader` must be True or False, but is {is_on!r}")
        self._addresses = addresses
        self._log_answers = 0
        self._ask_at = 0.0 if is_on and len(addresses) > 1 else math.inf
        self._pause = _ASK_PAUSE_MIN

    def note(self, decision: bytes) -> None:
        position, log_index = _POSITION_AND_LOG_INDEX.unpack_from(decision)
        if log_index:
            self._log_answers += 1
        elif position == _MEMORY_POSITION:
            self._log_answers = 0

    def take_turn(self, op: int, address: Address, now: float) -> bool:
        """Whether this request gets NO_FORWARD. That is true for one after each pause."""
        if now < self._ask_at or self._log_answers < _LOG_ANSWERS_MIN:
            return False
        is_unix = isinstance(address, str)
        if is_unix or op not in (CHECK, CHECK_INLINE, RESERVE):
            return False
        self._ask_at = now + _ASK_PAUSE_MIN
        return True

    def handle_reply(self, frame: bytes) -> int | None:
        """Takes the reply to a request with NO_FORWARD. Returns the leader's number if it is NOT_LEADER."""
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
        """Returns the leader's address, if it is in the list and near."""
        # If the files cannot be read, the next connection for requests logs that.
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
    """Opens a connection of its own, because on a busy one a PING waits for the log."""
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
