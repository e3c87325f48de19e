"""Settlements that get no answer: their order, their maxima, and the end of their client."""

import asyncio
import logging
import sys
import unittest
from unittest.mock import patch

from tollkeeper import AsyncClient, Code, Unavailable
from tollkeeper.answers import RESERVATION
from tollkeeper.requests import ANSWER, CANCEL, RESERVE, SETTLE

from .mock import PATIENCE, Mock, error, frame, until
from .test_vectors import vector

GAVE_UP = (
    "tollkeeper: stopped sending `settle 2a000000000000005d1c07e9b3f8a641 --cost requests=7`, which may have counted: "
)
BLOCKING = "client = tollkeeper.Client(sys.argv[1], timeout=1); client.reserve('media', {}, {}).settle({'requests': 7})"
ASYNC = """
async def main():
    await (await tollkeeper.AsyncClient(sys.argv[1], timeout=1).reserve('media', {}, {})).settle({'requests': 7})
asyncio.run(main())
"""


class Settlements(unittest.IsolatedAsyncioTestCase):
    async def asyncSetUp(self):
        self.mock, self.lines = await Mock().start(self), []
        with_one_meter = vector("reserve_answer")[16:80] + b"\1" + bytes(8)
        self.mock.script[RESERVE] = lambda *_: frame(RESERVE | ANSWER, with_one_meter, RESERVATION)
        self.mock.script[SETTLE] = lambda *_: error(Code.OVERLOADED)
        log = logging.Logger("test")  # noqa: LOG001 (no other test shares it)
        log.handle = lambda record: self.lines.append(record.getMessage())
        self.client = AsyncClient(self.mock.address, timeout=1, log=log)
        self.addAsyncCleanup(self.client.close)

    async def fail_to_settle(self):
        reservation = await self.client.reserve("media", {}, {})
        with self.assertRaises(Unavailable):
            async with reservation:
                await reservation.settle({"requests": 7})
        return reservation

    def reasons(self):
        return [line.removeprefix(GAVE_UP) for line in self.lines if "stopped sending" in line]

    async def test_no_cancel_overtakes_it_and_closing_delivers_it(self):
        reservation = await self.fail_to_settle()
        with self.assertRaises(Unavailable):
            await reservation.cancel()
        before = self.mock.count(SETTLE)
        self.mock.script[SETTLE] = lambda *_: vector("settle_answer")
        await self.client.close()
        self.assertGreater(self.mock.count(SETTLE), before)
        self.assertEqual((self.mock.count(CANCEL), self.reasons()), (0, []))

    async def test_a_full_queue_and_closing_are_logged(self):
        with patch("tollkeeper.settlements.PENDING_MAX", 2):
            await asyncio.gather(*(self.fail_to_settle() for _ in range(3)))
        await self.client.close()
        self.assertEqual(self.reasons(), ["2 settlements are pending already"] + ["the client is closed"] * 2)

    async def test_the_tries_end(self):
        with patch("tollkeeper.settlements.PENDING_SECONDS_MAX", 0):
            await self.fail_to_settle()
            await until(self.reasons)
        self.assertEqual(self.reasons(), ["no server answered in time"])

    async def test_a_program_that_never_closes_ends_and_logs_it(self):
        for program, reason in (BLOCKING, "the process ends"), (ASYNC, "the event loop has ended"):
            words = sys.executable, "-Bc", f"import asyncio, sys, tollkeeper\n{program}", self.mock.address
            child = await asyncio.create_subprocess_exec(*words, stderr=asyncio.subprocess.PIPE)
            _, log = await asyncio.wait_for(child.communicate(), PATIENCE)
            self.assertIn(GAVE_UP + reason, log.decode())
