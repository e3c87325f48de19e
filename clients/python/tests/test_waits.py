"""Waiting for a permit, where the scenarios cannot reach: cancellation, closing, and a server that misbehaves."""

import asyncio
import logging
import signal
import struct
import threading
import unittest
from collections.abc import Callable
from unittest.mock import patch

from tollkeeper import Answer, ASGIMiddleware, AsyncClient, Client, connection, waits
from tollkeeper.answers import WAITING, Code
from tollkeeper.requests import ANSWER, CHECK, HEADER, MAY_FORGET_ID, RELEASE, RESUMED, SESSION, WAIT

from .mock import PATIENCE, Mock, answer_to, error, frame, until, with_permit
from .test_vectors import IMAGE, PERMIT, vector

TICKET = struct.pack("<Q", 77)
PROVISIONAL = frame(CHECK | ANSWER, b"\2\3" + vector("answer_terse_allow")[18:] + TICKET, WAITING)
READY = frame(WAIT | ANSWER, b"\1")
# The offset of the request id in a CHECK with a deadline.
REQUEST_ID = slice(41, 57)


def is_resumed(request):
    return HEADER.unpack_from(request)[2] & RESUMED


class Waits(unittest.IsolatedAsyncioTestCase):
    async def asyncSetUp(self):
        asyncio.get_running_loop().set_debug(False)
        self.mock, self.held = await Mock().start(self), []
        self.mock.script[CHECK] = lambda *_: PROVISIONAL
        self.mock.script[WAIT] = lambda *_: None
        self.log = logging.Logger("test", logging.CRITICAL)  # noqa: LOG001 (no other test shares it)
        self.client = AsyncClient(self.mock.address, timeout=PATIENCE, log=self.log)
        self.addAsyncCleanup(self.client.close)

    def check(self):
        return asyncio.create_task(self.client.check("media", IMAGE, can_wait=True))

    def hold_resumed_checks(self):
        def answer(request, writer):
            if not is_resumed(request):
                return PROVISIONAL
            return self.held.append(lambda answer: writer.write(answer_to(request, answer)))

        self.mock.script[CHECK], self.mock.script[WAIT] = answer, lambda *_: READY

    def farewells(self):
        return sum(request[16:] == TICKET + bytes(8) for request in self.mock.seen.get(WAIT, ()))

    def script_checks(self, *answers):
        remaining = iter(answers)
        self.mock.script[CHECK], self.mock.script[WAIT] = lambda *_: next(remaining), lambda *_: READY

    def sequences(self):
        return [struct.unpack("<QQ", request[REQUEST_ID])[1] for request in self.mock.seen[CHECK]]

    async def test_attempts_keep_the_request_id_after_an_unknown_outcome(self):
        self.script_checks(PROVISIONAL, error(Code.UNKNOWN_OUTCOME), PROVISIONAL, PROVISIONAL, with_permit())
        self.assertTrue(await self.check())
        self.assertEqual(self.sequences(), [1, 2, 2, 2, 2])
        self.assertFalse(any(HEADER.unpack_from(request)[2] & MAY_FORGET_ID for request in self.mock.seen[CHECK][2:]))
        self.assertFalse(self.client._session.unanswered)

    async def test_a_kept_request_id_that_the_server_has_forgotten_ends_the_wait(self):
        self.script_checks(error(Code.UNKNOWN_OUTCOME), PROVISIONAL, error(Code.STALE_SEQUENCE), with_permit())
        self.assertFalse(await self.check())
        self.assertEqual((self.sequences(), self.mock.count(SESSION)), ([1, 1, 1], 1))

    async def check_past_a_slow_node(self) -> tuple[asyncio.Task[Answer], Callable[[], None]]:
        """Return a check whose first try has timed out, and a function that answers that try with a permit."""
        slow = await Mock().start(self)
        slow.script[CHECK] = lambda *_: None
        self.client = AsyncClient(f"{slow.address},{self.mock.address}", timeout=PATIENCE, log=self.log)
        self.addAsyncCleanup(self.client.close)
        self.client._try_timeout = 0.5
        check = self.check()
        await until(lambda: slow.count(CHECK))
        self.client._try_timeout = 10 * PATIENCE
        return check, lambda: slow.writers[-1].write(answer_to(slow.seen[CHECK][0], with_permit()))

    async def test_a_late_permit_ends_the_current_wait(self) -> None:
        self.mock.script[CHECK] = lambda request, _: with_permit() if is_resumed(request) else PROVISIONAL
        check, win = await self.check_past_a_slow_node()
        await until(lambda: self.mock.count(WAIT))
        win()
        await until(check.done)
        await self.client.close()
        self.assertEqual((check.result().permit.id, self.sequences(), self.mock.count(RELEASE)), (PERMIT, [1, 1], 0))

    async def test_a_late_permit_before_the_denial_skips_one_wait(self) -> None:
        self.mock.script[CHECK] = lambda request, _: PROVISIONAL if is_resumed(request) else None
        _, win = await self.check_past_a_slow_node()
        await until(lambda: self.mock.count(CHECK))
        win()
        await until(lambda: self.client._connections[0].is_closed)
        self.mock.writers[0].write(answer_to(self.mock.seen[CHECK][0], PROVISIONAL))
        await until(lambda: self.mock.count(WAIT))
        self.assertEqual(self.sequences(), [1, 1])

    async def test_a_cancelled_check_leaves_the_queue(self):
        check = self.check()
        await until(lambda: self.mock.count(WAIT))
        check.cancel()
        await until(self.farewells)

    async def test_a_cancelled_attempt_gives_up_its_permit_or_its_place(self):
        self.hold_resumed_checks()
        for count, late in enumerate((with_permit(), PROVISIONAL), 1):
            check = self.check()
            await until(lambda: self.held)
            check.cancel()
            await until(lambda count=count: self.farewells() == count)
            self.held.pop()(late)
        await until(lambda: self.farewells() == 3 and self.mock.count(RELEASE))
        self.assertEqual([request[16:] for request in self.mock.seen[RELEASE]], [PERMIT])

    async def test_closing_denies_the_checks_of_other_threads(self):
        client = Client(self.mock.address, timeout=PATIENCE)
        check = asyncio.create_task(asyncio.to_thread(client.check, "media", IMAGE, can_wait=True))
        await until(lambda: self.mock.count(WAIT))
        await asyncio.to_thread(client.close)
        self.assertFalse(await check)
        self.assertEqual(self.mock.count(CHECK), 1)

    async def test_an_endless_wait_is_paced_and_ends_with_a_denial(self):
        self.mock.script[WAIT] = lambda *_: READY
        with patch.object(waits, "WAIT_SECONDS_MAX", 20 * waits.ATTEMPT_INTERVAL_MIN):
            self.assertFalse(await self.check())
        self.assertLessEqual(self.mock.count(CHECK), 22)

    async def test_held_waits_do_not_retire_the_connection(self):
        with patch.object(connection, "UNANSWERED_MAX", 3):
            checks = []
            for count in range(1, 7):
                checks.append(self.check())
                await until(lambda count=count: self.mock.count(WAIT) == count)
        self.assertEqual(len(self.mock.writers), 1)
        await self.client.close()
        self.assertFalse(any(await asyncio.gather(*checks)))

    async def test_a_body_that_was_read_ahead_reaches_the_application(self):
        self.hold_resumed_checks()
        inbox, bodies = asyncio.Queue(), []
        inbox.put_nowait({"type": "http.request", "body": b"early"})

        async def app(scope, receive, send):
            bodies.append((await receive())["body"])

        middleware = ASGIMiddleware(app, "media", servers=self.mock.address, timeout=PATIENCE)
        serving = asyncio.create_task(middleware({"type": "http", "path": "/", "headers": []}, inbox.get, None))
        await until(lambda: self.held and inbox.empty())
        self.held.pop()(with_permit())
        await serving
        await middleware._client().close()
        self.assertEqual((bodies, self.mock.count(RELEASE)), ([b"early"], 1))

    async def test_an_interrupted_thread_leaves_the_queue(self):
        # Only the main thread gets signals, so it blocks, and the mock runs on the client's event loop.
        def interrupt(*_):
            raise InterruptedError

        self.addCleanup(signal.signal, signal.SIGUSR1, signal.signal(signal.SIGUSR1, interrupt))
        with Client(self.mock.address, timeout=PATIENCE) as client:
            server = client._run(asyncio.start_server(self.mock.serve, "127.0.0.1", 0))
            client._inner._addresses = iter([server.sockets[0].getsockname()])

            def signal_once(*_):
                self.mock.script[WAIT] = lambda *_: None
                main = threading.main_thread().ident
                asyncio.get_running_loop().call_later(0.2, signal.pthread_kill, main, signal.SIGUSR1)

            self.mock.script[WAIT] = signal_once
            with self.assertRaises(InterruptedError):
                client.check("media", IMAGE, can_wait=True)
            await until(self.farewells)
            client._thread.call_soon(server.close)
