"""What a client needs under gevent, where its thread is a greenlet in the application's thread."""

from __future__ import annotations

import asyncio
import select
import sys
import weakref
from typing import Any, cast

# For the greenlet of each client: the loop and the task that run after it is next entered or left.
_set_aside: weakref.WeakKeyDictionary[Any, tuple[Any, Any]] = weakref.WeakKeyDictionary()
_traced_hubs: weakref.WeakSet[Any] = weakref.WeakSet()


def hide_loop() -> None:
    """If the caller is a greenlet, no other one will see the event loop that it runs.

    asyncio knows one running loop for each real thread. While there is one, Django refuses database
    queries, and no second loop can start.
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
    """From Python 3.14, the current task belongs to the thread too."""
    old_loop = asyncio._get_running_loop()
    if old_task := old_loop and asyncio.current_task(old_loop):
        asyncio._leave_task(old_loop, old_task)
    asyncio._set_running_loop(loop)
    if task:
        asyncio._enter_task(loop, task)
    return old_loop, old_task


def system_poll() -> select.poll:
    """gevent's replacement of `select.poll` ignores `POLLRDHUP`."""
    monkey = sys.modules.get("gevent.monkey")
    return cast("select.poll", monkey.get_original("select", "poll")()) if monkey else select.poll()
