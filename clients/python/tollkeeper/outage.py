"""Chooses the node that gives local answers while none can decide exactly. No I/O."""

import math
import time

from . import addresses
from .connection import Connection

Address = addresses.Address


class Outage:
    """A node stays a candidate for `memory` seconds after it has said that it cannot decide."""

    def __init__(self, addresses: list[Address], memory: float) -> None:
        self.node: Address | None = None  # Requests go there at once, as last tries.
        self.connection: Connection | None = None  # It carries only those.
        self._refused_at, self._memory = dict.fromkeys(addresses, -math.inf), memory
        self._has_had_refusal = False

    def note_refusal(self, connection: Connection) -> None:
        if connection.has_local_answers:
            self._refused_at[connection.address], self._has_had_refusal = time.monotonic(), True

    def forget(self, address: Address) -> None:
        self._refused_at[address] = -math.inf
        if self.node == address:
            self.end()

    def last_resort(self) -> Address | None:
        """It is the first candidate, so that all clients with the same list meet in its private counters."""
        if self.node or not self._has_had_refusal:
            return self.node
        since = time.monotonic() - self._memory
        return next((address for address, at in self._refused_at.items() if at > since), None)

    def end(self) -> None:
        if self.connection:
            self.connection.retire()
        self.node = self.connection = None
