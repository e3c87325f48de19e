"""Detection of `fork`, after which a child process has a copy of every client.

The copy refers to the parent's sockets, session, permits and reservations, and to threads that do not exist in the
child. If the child used the session, the server would mistake the child's requests for retries of the parent's, and
would not count them. Each object that holds such state therefore records its process, and compares before acting.

Correct counts depend only on that comparison, because some web servers fork without running Python's fork hooks.
"""

import os
import weakref
from typing import Protocol

# A process id, and the number of forks that led to the process. The id alone is ambiguous, because a process can get
# the id of an ancestor that has exited.
Process = tuple[int, int]


class _Watcher(Protocol):
    def _after_fork(self) -> None: ...


_fork_count = 0
_watchers: weakref.WeakSet[_Watcher] = weakref.WeakSet()
_retained: list[object] = []


def current_process() -> Process:
    """Return a value that differs between a process and all of its descendants."""
    return os.getpid(), _fork_count


def watch(watcher: _Watcher) -> None:
    """Call `watcher._after_fork()` in each child of this process, immediately after the fork."""
    _watchers.add(watcher)


def retain(inherited: object) -> None:
    """Protect a parent's object from garbage collection, which would run the parent's cleanup code in the child."""
    _retained.append(inherited)


def _notify_watchers() -> None:
    global _fork_count
    _fork_count += 1
    inherited = list(_watchers)
    _watchers.clear()
    for watcher in inherited:
        watcher._after_fork()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_notify_watchers)
