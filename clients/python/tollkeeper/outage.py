"""Selection of the node for local fallback while no node can make exact decisions. No I/O."""

import math
import time

from .addresses import Address
from .connection import Connection


class Outage:
    """A client's local fallback state.

    A node remains a fallback candidate for `memory` seconds after reporting that it cannot decide.
    """

    def __init__(self, addresses: list[Address], memory: float) -> None:
        self.node: Address | None = None  # If set, requests go straight to this node as their final attempt.
        self.connection: Connection | None = None  # Used only for final attempts.
        self._refused_at, self._memory = dict.fromkeys(addresses, -math.inf), memory
        self._has_had_refusal = False

    def note_refusal(self, connection: Connection) -> None:
        """Record that a node could not decide, if the node supports local fallback."""
        if connection.has_local_answers:
            self._refused_at[connection.address], self._has_had_refusal = time.monotonic(), True

    def forget(self, address: Address) -> None:
        """Stop considering `address` for local fallback."""
        self._refused_at[address] = -math.inf
        if self.node == address:
            self.end()

    def last_resort(self) -> Address | None:
        """Return the node to ask for a local fallback decision, or None if there is no candidate.

        The first candidate is chosen, so that clients with the same server list share one node's local fallback
        counters.
        """
        if self.node or not self._has_had_refusal:
            return self.node
        since = time.monotonic() - self._memory
        return next((address for address, at in self._refused_at.items() if at > since), None)

    def end(self) -> None:
        """Leave local fallback, and retire the fallback connection."""
        if self.connection:
            self.connection.retire()
        self.node = self.connection = None
