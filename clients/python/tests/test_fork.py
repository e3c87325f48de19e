"""Runs programs that fork while they use a client. TOLLKEEPER is the path of the server's binary."""

import os
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path
from unittest import mock

from tollkeeper import Client
from tollkeeper.testing import Server

from .mock import PATIENCE

BINARY = os.environ.get("TOLLKEEPER", "")
GEVENT_PYTHON = os.environ.get("GEVENT_PYTHON")
POLICY = """schema = 1
[api.jobs.limit]
calls = { sliding = "1000/day" }
[api.web.limit]
open = { concurrent = 1, lease = "1hour" }
reports = { sliding = "1000/day", charge = "reported" }
"""
ROUTE = {"method": "GET", "path": "/"}
PRELUDE = """
ROUTE = {"method": "GET", "path": "/"}
import asyncio, gc, os, signal, sys, threading, warnings, tollkeeper
warnings.simplefilter("ignore", DeprecationWarning)
signal.alarm(50)
client, aio = tollkeeper.Client(timeout=50), tollkeeper.AsyncClient(timeout=50)
def fork(work):
    if pid := os.fork(): return pid
    signal.alarm(50); work(); gc.collect(); sys.exit()
def join(*pids):
    for pid in pids: assert os.waitpid(pid, 0)[1] == 0
def check(times=10):
    for _ in range(times): assert client.check("jobs", ROUTE)
async def check_async():
    for _ in range(10): assert await aio.check("jobs", ROUTE)
def everywhere(work):
    work(); children = [fork(work) for _ in range(3)]; work(); join(*children); work()
def used(api, limit):
    numbers = client.peek(api, ROUTE).limits[limit]
    return numbers.limit - numbers.remaining
"""
GEVENT = "from gevent import monkey; monkey.patch_all()\n"


@unittest.skipUnless(BINARY, "TOLLKEEPER is not set")
class Fork(unittest.TestCase):
    def setUp(self):
        with tempfile.TemporaryDirectory() as directory, mock.patch.dict(os.environ, TOLLKEEPER_PROGRAM=BINARY):
            policy = Path(directory, "policy.toml")
            policy.write_text(POLICY)
            self.server = Server(policy)
        self.addCleanup(self.server.close)

    def calls_after(self, program, python=sys.executable, first=""):
        """Run `program`, which must print nothing, and return the number of calls that the server has counted."""
        environment = os.environ | {"TOLLKEEPER_TEST_SERVER": self.server.address}
        command = [python, "-B", "-c", first + PRELUDE + program]
        done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=PATIENCE, check=False)
        self.assertEqual((done.returncode, done.stdout + done.stderr), (0, ""))
        with Client(self.server.address, timeout=PATIENCE) as client:
            return 1000 - client.peek("jobs", ROUTE).limits["calls.day"].remaining

    def test_a_child_uses_a_client_that_the_parent_has_not_used(self):
        self.assertEqual(self.calls_after("join(fork(check)); check()"), 20)

    def test_every_check_of_parent_children_and_grandchildren_counts(self):
        self.assertEqual(self.calls_after("everywhere(check); join(fork(lambda: everywhere(check)))"), 120)

    def test_threads_of_a_child_share_one_client_thread_although_the_parent_held_the_locks(self):
        program = """
held, done = threading.Event(), threading.Event()
def hold():
    with client._lock(), client._thread._lock: held.set(); done.wait()
def in_threads():
    threads = [threading.Thread(target=check) for _ in range(4)]
    [thread.start() for thread in threads]; [thread.join() for thread in threads]
    assert threading.active_count() == 2
    client.close()
check(); threading.Thread(target=hold).start(); held.wait()
join(fork(in_threads)); done.set(); check()
"""
        self.assertEqual(self.calls_after(program), 60)

    def test_closing_in_a_child_affects_only_the_child(self):
        program = """
def close():
    client.close()
    try: check()
    except RuntimeError as error: assert "closed" in str(error)
check(); join(fork(close)); check()
"""
        self.assertEqual(self.calls_after(program), 20)

    def test_a_child_does_not_keep_the_parents_socket(self):
        program = """
import stat
check(); number = client._inner._connection._transport.get_extra_info("socket").fileno()
join(fork(lambda: os._exit(stat.S_ISSOCK(os.fstat(number).st_mode)))); check()
"""
        self.assertEqual(self.calls_after(program), 20)

    def test_async_client_on_a_new_loop(self):
        self.assertEqual(self.calls_after("everywhere(lambda: asyncio.run(check_async()))"), 60)

    def test_async_client_on_the_parents_loop(self):
        """The children used the parent's session, so the server took their checks for retries."""
        program = """
import selectors
loop = asyncio.SelectorEventLoop(selectors.PollSelector())
everywhere(lambda: loop.run_until_complete(check_async()))
"""
        self.assertEqual(self.calls_after(program), 60)

    def test_a_child_on_the_parents_loop_does_not_send_the_parents_requests(self):
        program = """
import logging, selectors
logging.disable()
loop = asyncio.SelectorEventLoop(selectors.PollSelector())
async def begin():
    waiting = asyncio.ensure_future(aio.check("jobs", ROUTE)); await asyncio.sleep(0)
    return asyncio.gather(waiting, aio._spawn(aio.check("jobs", ROUTE)), return_exceptions=True)
pending = loop.run_until_complete(begin())
join(fork(lambda: (loop.run_until_complete(check_async()), loop.run_until_complete(pending))))
assert all(loop.run_until_complete(pending))
"""
        self.assertEqual(self.calls_after(program), 12)

    def test_a_child_that_exits_inside_a_with_block_leaves_the_reservation_open(self):
        program = """
with client.reserve("jobs", ROUTE, {"requests": 100}) as reservation:
    join(fork(check)); reservation.settle({"requests": 7})
async def main():
    async with await aio.reserve("jobs", ROUTE, {"requests": 100}) as reservation:
        if not (pid := os.fork()):
            asyncio._set_running_loop(None); asyncio.run(reservation.__aexit__(SystemExit)); os._exit(0)
        join(pid); await reservation.settle({"requests": 5})
asyncio.run(main())
"""
        self.assertEqual(self.calls_after(program), 22)

    def test_a_child_can_settle_the_parents_reservation(self):
        program = """
reservation = client.reserve("jobs", ROUTE, {"requests": 100})
join(fork(lambda: reservation.settle({"requests": 7})))
"""
        self.assertEqual(self.calls_after(program), 7)

    def test_a_child_of_a_request_handler_neither_reports_nor_releases(self):
        program = """
def app(environ, start_response):
    join(fork(check))
    assert (used("web", "open"), used("web", "reports.day")) == (1, 0)
    start_response("200 OK", [])
    return []
middleware = tollkeeper.WSGIMiddleware(app, "web", timeout=50)
middleware({"REQUEST_METHOD": "GET"}, lambda *_: None).close(); middleware._thread().close()
assert (used("web", "open"), used("web", "reports.day")) == (0, 1)
"""
        self.assertEqual(self.calls_after(program), 10)

    def test_asgi_middleware_on_the_parents_loop(self):
        program = """
import selectors
loop = asyncio.SelectorEventLoop(selectors.PollSelector())
async def app(*_): pass
middleware = tollkeeper.ASGIMiddleware(app, "jobs", timeout=50)
scope = {"type": "http", "path": "/", "headers": []}
everywhere(lambda: loop.run_until_complete(middleware(dict(scope), None, None)))
"""
        self.assertEqual(self.calls_after(program), 6)

    def test_errors_reach_the_parent_of_a_pool(self):
        """The parent could not unpickle these errors, so `Pool.apply` never returned."""
        program = """
import multiprocessing
def invalid(): client.check("jobs", {})
def denied(): client.reserve("jobs", ROUTE, {"requests": 1001})
with multiprocessing.get_context("fork").Pool(1) as pool:
    try: sys.exit(pool.apply(invalid) or 1)
    except tollkeeper.Refused as error: assert error.code == tollkeeper.Code.BAD_ATTRIBUTE and "method" in str(error)
    try: sys.exit(pool.apply(denied) or 1)
    except tollkeeper.Denied as error: assert error.answer.binding_limit == "calls.day"
"""
        self.assertEqual(self.calls_after(program), 0)

    def test_a_child_logs_its_own_first_failure(self):
        program = """
import logging
lines = []; logging.getLogger("tollkeeper").addFilter(lines.append)
async def warn(): client._inner._log.warn("kind", "failure")
def fail():
    lines.clear(); client._run(warn()); client._run(warn()); assert len(lines) == 1
fail(); join(fork(fail))
"""
        self.assertEqual(self.calls_after(program), 0)

    @unittest.skipUnless(GEVENT_PYTHON, "GEVENT_PYTHON is not set")
    def test_gevent_whose_greenlets_survive_the_fork(self):
        program = """
client._thread.submit(client._inner.check("jobs", ROUTE))
join(fork(check)); everywhere(check); everywhere(lambda: check(100))
"""
        self.assertEqual(self.calls_after(program, GEVENT_PYTHON, GEVENT), 671)
