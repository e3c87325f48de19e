"""Support for gevent, where the client's background thread is a greenlet in the application's thread."""

import asyncio
import select
import sys
import weakref
from typing import Any, cast

# For each client greenlet, the running loop and task to install at the next switch into or out of the greenlet.
_set_aside: weakref.WeakKeyDictionary[Any, tuple[Any, Any]] = weakref.WeakKeyDictionary()
_traced_hubs: weakref.WeakSet[Any] = weakref.WeakSet()


def hide_loop() -> None:
    """Hide the current greenlet's event loop from all other greenlets. Do nothing outside a greenlet.

    asyncio tracks one running loop per OS thread. While a loop is visible, Django rejects database queries and no
    second loop can start.
    """
    greenlet = sys.modules.get("greenlet")
    if not greenlet or (hub := greenlet.getcurrent().parent) is None:
        return

    def trace(event: str, origin_and_target: tuple[Any, Any]) -> None:
        for each in origin_and_target:
            if each in _set_aside:
                _set_aside[each] = _swap_running(*_set_aside[each])
        if earlier_trace:
            earlier_trace(event, origin_and_target)

    if hub not in _traced_hubs:
        _traced_hubs.add(hub)
        earlier_trace = greenlet.settrace(trace)
    _set_aside[greenlet.getcurrent()] = _swap_running(None, None)


def _swap_running(loop: Any, task: Any) -> tuple[Any, Any]:
    """Set the thread's running loop and current task, and return the previous pair. Both are per-thread state."""
    old_loop = asyncio._get_running_loop()
    if old_task := old_loop and asyncio.current_task(old_loop):
        asyncio._leave_task(old_loop, old_task)
    asyncio._set_running_loop(loop)
    if task:
        asyncio._enter_task(loop, task)
    return old_loop, old_task


def system_poll() -> select.poll:
    """Return an unpatched poll object, because gevent's replacement for `select.poll` ignores `POLLRDHUP`."""
    monkey = sys.modules.get("gevent.monkey")
    return cast("select.poll", monkey.get_original("select", "poll")()) if monkey else select.poll()
