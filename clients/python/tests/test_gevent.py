"""Runs the client and the WSGI middleware under gevent. GEVENT_PYTHON names a Python that has it."""

import asyncio
import os
import sys
import unittest

from .mock import PATIENCE, Mock

PYTHON = os.environ.get("GEVENT_PYTHON")
PROGRAM = """
from gevent import monkey; monkey.patch_all()
import asyncio, gevent, greenlet, socket, sys, tollkeeper
def new(): return tollkeeper.Client(sys.argv[1], timeout=60)
%s
"""


@unittest.skipUnless(PYTHON, "GEVENT_PYTHON is not set")
class Gevent(unittest.IsolatedAsyncioTestCase):
    async def run_program(self, text):
        asyncio.get_running_loop().set_debug(False)
        mock = await Mock().start(self)
        arguments = "-B", "-c", PROGRAM % text, mock.address
        child = await asyncio.create_subprocess_exec(PYTHON, *arguments, stderr=asyncio.subprocess.PIPE)
        try:
            _, errors = await asyncio.wait_for(child.communicate(), PATIENCE)
        finally:
            if child.returncode is None:
                child.kill()
        self.assertEqual(child.returncode, 0, errors.decode())

    async def test_the_application_sees_no_event_loop(self):
        await self.run_program("""
app = tollkeeper.WSGIMiddleware(lambda *_: [asyncio._get_running_loop()], "media", servers=sys.argv[1], timeout=60)
assert app({"REQUEST_METHOD": "GET"}, None) == [None]
""")

    async def test_a_client_works_while_a_task_of_another_is_blocked(self):
        await self.run_program("""
async def block():
    task = asyncio.current_task()
    assert gevent.spawn(lambda: new().check("media", {})).get(timeout=30)
    assert asyncio.current_task() is task
new()._run(block())
""")

    async def test_the_application_keeps_its_own_loop_and_tracer(self):
        await self.run_program("""
async def main():
    task = asyncio.current_task()
    with new() as client:
        switches.clear()
        assert client.check("media", {}) and switches
    assert asyncio.current_task() is task
switches = []
greenlet.settrace(lambda *switch: switches.append(switch))
asyncio.run(main())
""")

    @unittest.skipUnless(sys.platform == "linux", "only Linux tells")
    async def test_a_caller_who_leaves_is_noticed(self):
        await self.run_program("""
ours, callers = socket.socketpair()
has_left = tollkeeper.wsgi._watcher({"gunicorn.socket": ours})
assert not has_left()
callers.shutdown(socket.SHUT_WR)
assert has_left()
""")
