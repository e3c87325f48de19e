"""Runs the client against a server that misbehaves, and in programs that never close it."""

import asyncio
import logging
import struct
import sys
import time
import unittest
from unittest.mock import patch

from tollkeeper import Answer, AsyncClient, Code, Refused, Unavailable, requests
from tollkeeper.requests import CHECK, HELLO, LAST_TRY, RELEASE, REPORT, REQUEST_ID, SESSION

from .mock import PATIENCE, Mock, answer_to, error, frame, until, with_permit
from .test_vectors import IMAGE, PERMIT, RESERVATION, vector

# The connection must survive a collection, and the last one must find nothing to complain about.
PROGRAM = """
import asyncio, atexit, gc, os, sys, threading, tollkeeper
def new(kind): return kind(sys.argv[1], timeout=60)
def check(client): gc.collect(); return client.check("media", {})
%s
gc.collect()
"""
ENDINGS = {
    "alive at exit": "client = new(tollkeeper.Client); assert check(client) and check(client)",
    "used at exit": "atexit.register(lambda: check(client)); client = new(tollkeeper.Client); check(client)",
    "dropped": "check(new(tollkeeper.Client)); gc.collect(); [t.join() for t in threading.enumerate() if t.daemon]",
    "async, in two loops": "client = new(tollkeeper.AsyncClient); asyncio.run(check(client)); asyncio.run(check(client))",
    "async, dropped": "asyncio.run(check(new(tollkeeper.AsyncClient)))",
    "async, in a loop that is left": "import warnings; warnings.simplefilter('ignore', ResourceWarning)\n"
    "loop = asyncio.new_event_loop(); client = new(tollkeeper.AsyncClient)\n"
    "loop.run_until_complete(check(client)); loop.close()",
}


def flags(request):
    return requests.HEADER.unpack_from(request)[2] & (LAST_TRY | REQUEST_ID)


def make_alone(mock, code, local="answer_local_allow"):
    """The node answers last tries by itself, and others with an error."""
    mock.script[CHECK] = lambda request, _: vector(local) if flags(request) & LAST_TRY else error(code)
    mock.script[SESSION] = lambda *_: error(code)


async def with_local_answers(test):
    mock, hello = await Mock().start(test), vector("hello_answer")
    mock.script[HELLO] = lambda *_: hello[:24] + b"\1" + hello[25:]
    return mock


class Client(unittest.IsolatedAsyncioTestCase):
    async def asyncSetUp(self):
        asyncio.get_running_loop().set_debug(False)
        self.mock, self.held, self.lines = await Mock().start(self), [], []
        self.log = logging.Logger("test")  # noqa: LOG001 (no other test shares it)
        self.log.handle = lambda record: self.lines.append(record.getMessage())

    async def connected(self, **settings):
        client = AsyncClient(self.mock.address, timeout=PATIENCE, log=self.log, **settings)
        self.addAsyncCleanup(client.close)
        await client.check("media", IMAGE)
        return client

    def hold(self, request, writer):
        self.held.append(lambda answer: writer.write(answer_to(request, answer)))

    async def give_up(self, client, call):
        with patch.object(client, "_timeout", 0.1), self.assertRaises(Unavailable):
            await call

    async def test_a_program_that_never_closes_its_client_ends_quietly(self):
        async def run(name, ending):
            arguments = "-B", "-W", "error", "-c", PROGRAM % ending, self.mock.address
            child = await asyncio.create_subprocess_exec(sys.executable, *arguments, stderr=asyncio.subprocess.PIPE)
            _, errors = await asyncio.wait_for(child.communicate(), PATIENCE)
            self.assertEqual((errors.decode(), child.returncode), ("", 0), name)

        await asyncio.gather(*map(run, ENDINGS, ENDINGS.values()))

    async def test_a_dropped_client_closes_its_connection(self):
        await AsyncClient(self.mock.address, timeout=PATIENCE).check("media", IMAGE)
        await until(self.mock.writers[0].is_closing)

    async def test_answers_may_come_in_any_order_and_byte_by_byte(self):
        client = await self.connected()
        self.mock.script[CHECK] = lambda *_: None
        checks = asyncio.gather(client.check("media", IMAGE), client.check("media", IMAGE))
        await until(lambda: self.mock.count(CHECK) == 3)
        _, first, second = self.mock.seen[CHECK]
        for byte in answer_to(second, vector("answer_full")) + answer_to(first, vector("answer_terse_allow")):
            client._connection.data_received(bytes([byte]))
        self.assertEqual([answer.response.status for answer in await checks], [200, 429])

    async def test_after_a_bad_answer_the_same_request_is_sent_again(self):
        client, good = await self.connected(), vector("answer_terse_allow")
        huge, short = struct.pack("<I", 2**31) + good[4:], struct.pack("<I", 20) + good[4:20]
        answers = [huge, short, good[:16] + b"\7" + good[17:], vector("hello_answer"), good[:30], good]

        def answer(request, writer):
            writer.write(answer_to(request, sent := answers.pop(0)))
            if sent == good[:30]:
                writer.close()

        self.mock.script[CHECK] = answer
        self.assertTrue(await client.check("media", IMAGE))
        self.assertEqual([request[41:57] for request in self.mock.seen[CHECK][1:]], [struct.pack("<QQ", 1, 2)] * 6)

    async def test_calls_that_are_made_together_are_written_together(self):
        client = await self.connected()
        transport = client._connection._transport
        with patch.object(client._connection, "_transport", wraps=transport) as watched:
            await asyncio.gather(*(client.check("media", IMAGE) for _ in range(100)))
        self.assertEqual(watched.write.call_count, 1)

    async def test_one_call_too_many_fails_at_once(self):
        client, patient = await self.connected(fail_fast=True), await self.connected()
        with patch("tollkeeper.client.WAITING_MAX", 300):
            self.assertTrue(all(await asyncio.gather(*(patient.check("media", IMAGE) for _ in range(301)))))
            results = await asyncio.gather(*(client.check("media", IMAGE) for _ in range(301)), return_exceptions=True)
        self.assertEqual([isinstance(result, Unavailable) for result in results], [False] * 300 + [True])

    async def test_a_slow_call_stays_in_the_window_of_its_session(self):
        self.mock.window = 4
        client = await self.connected()
        self.mock.script[CHECK] = self.hold
        slow = asyncio.create_task(client.check("media", IMAGE))
        await until(lambda: self.held)
        del self.mock.script[CHECK]
        for _ in range(5):
            await client.check("media", IMAGE)
        ids = [struct.unpack_from("<QQ", request, 41) for request in self.mock.seen[CHECK]]
        self.assertEqual(ids, [(1, 1), (1, 2), (1, 3), (1, 4), (1, 5), (2, 1), (2, 2)])
        self.held[0](vector("answer_terse_allow"))
        self.assertTrue(await slow)

    async def test_a_late_permit_or_reservation_is_given_back(self):
        for ask, answer, end, lease in [
            (lambda client: client.check("media", IMAGE), with_permit(), RELEASE, PERMIT),
            (lambda client: client.reserve("media", IMAGE, {}), vector("reserve_answer"), requests.CANCEL, RESERVATION),
        ]:
            self.mock.script, self.held = {}, []
            client = await self.connected()
            self.mock.script = {CHECK: self.hold, requests.RESERVE: self.hold}
            self.mock.script[requests.CANCEL] = lambda *_: frame(requests.CANCEL | requests.ANSWER, b"\3" + bytes(40))
            while not self.held:
                await self.give_up(client, ask(client))
            self.held[0](answer)
            await until(lambda end=end: self.mock.count(end))
            self.assertEqual(self.mock.seen[end][0][16:], lease)

    async def test_the_permit_of_a_cancelled_check_is_given_back(self):
        client = await self.connected()
        self.mock.script[CHECK] = self.hold
        check = asyncio.create_task(client.check("media", IMAGE))
        await until(lambda: self.held)
        check.cancel()
        self.held[0](with_permit())
        await until(lambda: self.mock.count(RELEASE))

    async def test_a_late_permit_is_kept_if_the_next_try_got_the_same(self):
        client = await self.connected()
        self.mock.script[CHECK], first = self.hold, client._connection
        with patch.object(client, "_try_timeout", 0.05):
            check = asyncio.create_task(client.check("media", IMAGE))
            await until(lambda: self.held)
        self.mock.script[CHECK] = lambda *_: with_permit()
        self.assertEqual((await check).permit.id, PERMIT)
        self.held[0](with_permit())
        await until(lambda: first.is_closed)
        await client.close()
        self.assertEqual(self.mock.count(RELEASE), 0)

    async def test_only_a_client_that_fails_fast_stops_asking_while_the_server_is_down(self):
        patient, fast = await self.connected(), await self.connected(fail_fast=True)
        self.mock.script = dict.fromkeys((CHECK, SESSION), lambda *_: error(Code.NO_QUORUM, b"no\nleader"))
        for client in (patient, fast):
            await self.give_up(client, client.check("media", IMAGE))
        for _ in range(50):
            self.assertRaises(Unavailable, fast.check("media", IMAGE).send, None)
        self.mock.script = {}
        self.assertTrue(await patient.check("media", IMAGE))
        await until(lambda: not fast._down)
        self.assertTrue(await fast.check("media", IMAGE))
        self.assertEqual(self.lines[-1], "tollkeeper: decisions are back, after 51 requests without one")
        self.assertLess(len(self.lines), 10)
        self.assertNotIn("\n", "".join(self.lines))

    async def test_a_client_that_starts_in_an_outage_gets_local_answers_until_another_node_decides(self):
        async def outage(fail_fast):
            first, second = nodes = [await with_local_answers(self), await with_local_answers(self)]
            for node in nodes:
                make_alone(node, Code.NO_QUORUM)
            client = AsyncClient(f"{first.address},{second.address}", timeout=4, log=self.log, fail_fast=fail_fast)
            self.addAsyncCleanup(client.close)
            answer = await client.check("media", IMAGE)
            self.assertEqual((answer.allowed, answer.failed_open, answer.is_local), (True, True, True))
            make_alone(first, Code.NO_QUORUM, "answer_local_deny")
            answer = await client.check("media", IMAGE)
            self.assertEqual((answer.allowed, answer.failed_open, answer.is_local), (False, False, True))
            await client.report("media", IMAGE)
            self.assertEqual([flags(sent) for sent in first.seen[CHECK] + first.seen[REPORT]], [LAST_TRY] * 3)
            self.assertEqual(flags(first.seen[HELLO][0]), requests.RETRIES)
            del second.script[CHECK], second.script[SESSION]
            await until(lambda: not client._outage.node)
            self.assertFalse((await client.check("media", IMAGE)).is_local)
            self.assertEqual([flags(sent) for sent in second.seen[CHECK]], [REQUEST_ID])

        await asyncio.gather(outage(fail_fast=True), outage(fail_fast=False))
        self.assertEqual([sum(part in line for line in self.lines) for part in ("local answer", "back", "")], [2, 2, 4])

    async def test_a_last_try_keeps_an_id_that_may_be_charged_and_is_never_sent_again(self):
        async def outage(code, expected):
            node = await with_local_answers(self)
            client = AsyncClient(node.address, timeout=4, log=self.log)
            self.addAsyncCleanup(client.close)
            await client.check("media", IMAGE)
            make_alone(node, code)
            self.assertTrue((await client.check("media", IMAGE)).is_local)
            node.script[CHECK] = lambda _, writer: writer.close()
            with self.assertRaises(Unavailable):
                await client.check("media", IMAGE)
            self.assertEqual([flags(sent) for sent in node.seen[CHECK] if flags(sent) & LAST_TRY], [expected, LAST_TRY])

        await asyncio.gather(outage(Code.UNKNOWN_OUTCOME, LAST_TRY | REQUEST_ID), outage(Code.NO_QUORUM, LAST_TRY))

    async def test_a_stalled_event_loop_is_not_an_outage(self):
        async def stays_up(overdue):
            """The client's clock stands still, apart from one jump beyond the deadline of a check."""
            self.mock.script, self.held = {}, []
            client = await self.connected(fail_fast=True)
            self.mock.script = {CHECK: self.hold, SESSION: lambda *_: None}
            with patch("tollkeeper.client.time") as clock:
                clock.monotonic.return_value = time.monotonic() + 1
                check = asyncio.create_task(client.check("media", IMAGE))
                await until(lambda: self.held)
                clock.monotonic.return_value += PATIENCE + overdue
                self.held[0](error(Code.DEADLINE_EXCEEDED))
                with self.assertRaises(Unavailable):
                    await check
            del self.mock.script[CHECK]
            (answer,) = await asyncio.gather(client.check("media", IMAGE), return_exceptions=True)
            return isinstance(answer, Answer)

        self.assertTrue(await stays_up(overdue=1))
        self.assertFalse(await stays_up(overdue=0.01))

    async def test_a_full_table_concerns_one_request(self):
        client = await self.connected(fail_fast=True)
        self.mock.script[CHECK] = lambda *_: error(Code.TABLE_FULL)
        for count in (2, 3):
            with self.assertRaisesRegex(Unavailable, "TABLE_FULL"):
                await client.check("media", IMAGE)
            self.assertEqual(self.mock.count(CHECK), count)

    async def test_a_wrong_token_is_not_sent_for_each_request(self):
        self.mock.script[HELLO] = lambda *_: error(Code.UNAUTHENTICATED)
        async with AsyncClient(self.mock.address, timeout=PATIENCE, token="wrong", fail_fast=True) as client:
            with self.assertRaisesRegex(Refused, "UNAUTHENTICATED"):
                await client.check("media", IMAGE)
            self.assertRaisesRegex(Refused, "UNAUTHENTICATED", client.check("media", IMAGE).send, None)
