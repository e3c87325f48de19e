"""Rate-limited warnings, which account for every failure without flooding the log."""

import asyncio
import logging
import math
import time
from collections.abc import Collection, Iterable
from dataclasses import dataclass

from . import forks

# The minimum interval, in seconds, between two warnings of the same kind.
PERIOD = 10.0
UNKNOWN_METERS_MAX = 64
UNDECIDED, FAILED_OPEN = "undecided", "failed open"


@dataclass
class _Kind:
    said_at: float = -math.inf
    unsaid: int = 0
    text: str = ""


class Log:
    """A logger wrapper that rate-limits warnings, and tracks requests that got no exact decision."""

    def __init__(self, logger: logging.Logger | None) -> None:
        self.undecided = 0  # Requests without a decision since the last recovery message.
        self._logger = logger or logging.getLogger("tollkeeper")
        self._kinds: dict[str, _Kind] = {}
        self._owes_last_line = False
        self.said_once: set[str] = set()
        self._unknown_meters: set[str] = set()
        forks.watch(self)

    def _after_fork(self) -> None:
        """Forget the parent's failures, so that the child logs its own first failure immediately."""
        self._kinds = {name: _Kind() for name in self._kinds}
        self._owes_last_line, self.undecided = False, 0
        forks.watch(self)

    def always(self, text: str) -> None:
        """Log a warning without rate limiting."""
        self._logger.warning("tollkeeper: %s", _printable(text))

    def unknown_meters(self, named: Iterable[str], known: Collection[str]) -> None:
        """Warn about each meter in `named` that the reservation lacks, once per set of `known` meters."""
        for meter in named:
            if meter in known or len(self._unknown_meters) >= UNKNOWN_METERS_MAX:
                continue
            text = f"the meter `{meter}` is not charged, because the reservation has only: {', '.join(known)}"
            if text not in self._unknown_meters:
                self._unknown_meters.add(text)
                is_last = len(self._unknown_meters) == UNKNOWN_METERS_MAX
                self.always(f"{text}; further unknown meters are not logged" if is_last else text)

    def once(self, name: str, text: str) -> None:
        """Log a configuration error once per `name`, instead of on every request. Safe to call from any thread."""
        if name not in self.said_once:
            self.said_once.add(name)
            self._logger.warning("tollkeeper: %s", _printable(text))

    def warn(self, name: str, text: str) -> None:
        """Log `text` now, or count it towards the next warning of the kind `name`. Requires a running event loop."""
        kind = self._kinds.setdefault(name, _Kind())
        kind.unsaid, kind.text = kind.unsaid + 1, text
        self.undecided += name in (UNDECIDED, FAILED_OPEN)
        wait = kind.said_at + PERIOD - time.monotonic()
        if wait <= 0:
            self._say(name, kind.said_at)
        elif kind.unsaid == 1:
            asyncio.get_running_loop().call_later(wait, self._say, name, kind.said_at)

    def failed_open(self, api: str) -> None:
        """Warn that the server failed open for `api`."""
        self.warn(FAILED_OPEN, f"the server could not decide for `{api}` and failed open, so the request passed")

    def answered(self, api: str, *, failed_open: bool, is_local: bool) -> None:
        """Record a response: warn if the server failed open, and log the recovery on an exact decision."""
        if failed_open and is_local:
            self.warn(FAILED_OPEN, f"a node gave a local answer for `{api}`, so the request passed")
        elif failed_open:
            self.failed_open(api)
        elif not is_local:
            self.decided()

    def outage_begins(self) -> None:
        """Ensure that the first warning of a new outage is logged immediately, even right after another outage."""
        if not self._owes_last_line and UNDECIDED in self._kinds:
            self._kinds[UNDECIDED].said_at = -math.inf

    def decided(self) -> None:
        """Record an exact decision, and log the recovery if an outage was logged."""
        if self._owes_last_line:
            self._logger.warning("tollkeeper: decisions are back, after %d requests without one", self.undecided)
            self._owes_last_line, self.undecided = False, 0
            for name in {UNDECIDED, FAILED_OPEN} & self._kinds.keys():
                self._kinds[name].unsaid = 0

    def _say(self, name: str, last_said_at: float) -> None:
        kind = self._kinds[name]
        if not kind.unsaid or kind.said_at != last_said_at:
            return
        count = f" ({kind.unsaid} times since the last such line)" if kind.unsaid > 1 else ""
        self._logger.warning("tollkeeper: %s%s", _printable(kind.text), count)
        kind.said_at, kind.unsaid = time.monotonic(), 0
        self._owes_last_line |= name in (UNDECIDED, FAILED_OPEN)


def _printable(text: str) -> str:
    """Escape unprintable characters, because the server's messages can echo a caller's input."""
    return "".join(letter if letter.isprintable() else ascii(letter)[1:-1] for letter in text)
