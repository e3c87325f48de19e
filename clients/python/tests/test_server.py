"""Runs the clients against a real server. The variable TOLLKEEPER has the path of its program."""

import asyncio
import os
import re
import socket
import subprocess
import tempfile
import time
import unittest
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path

from tollkeeper import AsyncClient, Client, Denied, Inline, Kind, Refused, State, Unavailable, certificates
from tollkeeper.client import KEEP_ALIVE
from tollkeeper.requests import ANSWER, CHECK, HEADER, MAY_FORGET_ID, RESERVE, SETTLE

PROGRAM = os.environ.get("TOLLKEEPER", "")
PATIENCE = 60
POLICY = """schema = 1
[api.llm]
class.chat = ["POST /chat"]
[api.llm.limit]
tokens = { on = "chat", per = ["user"], meter = "tokens", sliding = "1000/day" }
"""
CHAT, USER = "llm/chat", {"user": "u"}


@unittest.skipUnless(PROGRAM, "TOLLKEEPER is not set")
class Server(unittest.TestCase):
    def setUp(self) -> None:
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.folder, self.address = Path(directory.name), "127.0.0.1:0"
        self.start(POLICY)
        self.addCleanup(self.stop)
        self.client = Client(self.address, timeout=PATIENCE)
        self.addCleanup(self.client.close)

    def run_program(self, arguments: str) -> subprocess.Popen[str]:
        command = [os.path.abspath(PROGRAM), *arguments.split()]
        return subprocess.Popen(command, cwd=self.folder, text=True, stdout=subprocess.PIPE, stderr=subprocess.PIPE)

    def start(self, policy: str, flags: str = "") -> None:
        (self.folder / "p.toml").write_text(policy)
        self.server = self.run_program(f"serve --listen {self.address} --admin 127.0.0.1:0 --policy p.toml {flags}")
        ready = self.server.stdout and re.search(r"binary (\S+)", self.server.stdout.readline())
        assert ready, self.server.communicate()
        self.address = ready[1]

    def stop(self) -> None:
        if self.server.poll() is None:
            self.server.kill()
            self.server.communicate()

    def left(self) -> int:
        return self.client.peek(CHAT, USER).limits["tokens.day"].remaining

    def test_threads_share_a_client_and_get_exactly_the_limit(self) -> None:
        with ThreadPoolExecutor(8) as pool:
            answers = list(pool.map(lambda _: self.client.check(CHAT, USER, {"tokens": 10}), range(150)))
        self.assertEqual(sum(map(bool, answers)), 100)
        self.assertEqual({answer.response.status for answer in answers}, {200, 429})

    def test_counters_can_be_changed(self) -> None:
        charged = self.client.check(CHAT, USER, {"tokens": 500})
        self.client.adjust(CHAT, USER, -200, charged=charged)
        self.assertEqual(self.left(), 700)
        self.client.set_used(CHAT, USER, 1, limit="tokens.day")
        self.assertEqual((self.client.report(CHAT, USER), self.left()), (0, 999))

    def test_a_number_is_the_same_value_as_its_text(self) -> None:
        self.client.set_used(CHAT, dict.fromkeys(USER, "401"), 7, limit="tokens.day")
        for number in (401, 401.0):
            self.assertEqual(self.client.report(CHAT, {**USER, "status": number}), 0)
            limits = self.client.peek(CHAT, dict.fromkeys(USER, number)).limits
            self.assertEqual(limits["tokens.day"].remaining, 993)

    def test_a_permit_is_held_until_it_is_released(self) -> None:
        jobs = Inline("jobs", 1, 3600, Kind.CONCURRENT)
        permit = self.client.check_inline(jobs).permit
        assert permit
        self.assertFalse(self.client.check_inline(jobs))
        self.assertTrue(self.client.renew(permit) and self.client.release(permit))
        self.assertFalse(self.client.release(permit))

    def test_wrong_requests_raise(self) -> None:
        self.assertRaisesRegex(Refused, "UNKNOWN_API", self.client.check, "other", USER)
        self.assertRaisesRegex(Refused, "BAD_ATTRIBUTE", self.client.check, CHAT, {})
        self.assertRaises(ValueError, self.client.check, CHAT, {"user": "u" * 1025})
        self.assertRaises(ValueError, self.client.check, CHAT, USER, {"tokens": -1})

    def test_a_block_settles_or_cancels_or_charges_the_estimate(self) -> None:
        with self.client.reserve(CHAT, USER, {"tokens": 600}) as reservation:
            self.assertRaises(Denied, self.client.reserve, CHAT, USER, {"tokens": 600})
            self.assertEqual(reservation.settle({"tokens": 100, "other": 1}), State.CLOSED)
        with self.assertRaises(KeyError), self.client.reserve(CHAT, USER, {"tokens": 600}):
            raise KeyError
        self.assertEqual(self.left(), 900)
        with self.client.reserve(CHAT, USER, {"tokens": 5000}, at_least={"tokens": 1}) as reservation:
            self.assertEqual(reservation.granted["tokens"], 900)
        self.assertEqual(self.left(), 0)

    def test_a_reservation_grows_as_far_as_it_fits(self) -> None:
        with self.client.reserve(CHAT, USER, {"tokens": 100}) as reservation:
            self.assertFalse(reservation.prolong({"tokens": 2000}))
            self.assertTrue(reservation.prolong({"tokens": 2000}, at_least={"tokens": 200}))
            self.assertEqual(reservation.granted["tokens"], 1000)

    def test_without_a_limit_everything_is_granted(self) -> None:
        with self.client.reserve("llm", {"method": "GET", "path": "/"}, {"tokens": 5000}) as reservation:
            self.assertTrue(reservation.prolong({"tokens": 6000}))
            self.assertEqual(reservation.granted["tokens"], 6000)

    def test_the_client_survives_a_restart_with_another_policy(self) -> None:
        self.client.check(CHAT, USER)
        self.stop()
        self.start(POLICY.replace('"user"', '"team", "user"'))
        self.assertTrue(self.client.check(CHAT, {"team": "t", **USER}))

    def test_an_outage_says_what_the_policy_wants(self) -> None:
        self.client.check(CHAT, USER)
        self.stop()
        self.client._inner._timeout = 0.1
        for api, allowed in [(CHAT, True), ("unseen", False)]:
            with self.assertRaises(Unavailable) as caught:
                self.client.check(api, USER)
            self.assertEqual(caught.exception.allowed, allowed)

    def test_a_silent_node_is_left_for_the_next(self) -> None:
        with socket.create_server(("127.0.0.1", 0)) as silent:
            with Client(f"127.0.0.1:{silent.getsockname()[1]},{self.address}", timeout=PATIENCE) as client:
                client._inner._try_timeout = 0.5
                self.assertTrue(client.check(CHAT, USER))

    def test_tls(self) -> None:
        self.stop()
        for arguments in ["cert ca", "cert node 127.0.0.1", "cert client app"]:
            self.run_program(arguments).communicate()
        self.start(POLICY, "--tls node")
        with Client(self.address, timeout=PATIENCE, tls=certificates(f"{self.folder}/app")) as client:
            self.assertTrue(client.check(CHAT, USER))

    def test_more_tasks_than_fit_on_a_connection(self) -> None:
        async def burst() -> int:
            async with AsyncClient(self.address, timeout=PATIENCE) as client:
                checks = [client.check(CHAT, USER, {"tokens": 1}) for _ in range(1500)]
                return sum(map(bool, await asyncio.gather(*checks)))

        self.assertEqual(asyncio.run(burst()), 1000)

    def test_cancelled_tasks_leave_no_reservation(self) -> None:
        async def hold(client: AsyncClient) -> None:
            async with await client.reserve(CHAT, USER, {"tokens": 10}):
                await asyncio.Event().wait()

        async def cancel_at_any_time() -> None:
            async with AsyncClient(self.address, timeout=PATIENCE) as client:
                for turn in range(40):
                    task = asyncio.create_task(hold(client))
                    await asyncio.sleep(turn // 10 / 1000)
                    task.cancel()
                    await asyncio.wait([task])

        asyncio.run(cancel_at_any_time())
        self.assertEqual(self.left(), 1000)

    def test_a_request_whose_answer_is_lost_is_charged_once(self) -> None:
        to_lose = {RESERVE | ANSWER, SETTLE | ANSWER, CHECK | ANSWER}
        may_forget: list[bool] = []

        async def relay(client: asyncio.StreamReader, to_client: asyncio.StreamWriter) -> None:
            host, port = self.address.split(":")
            server, to_server = await asyncio.open_connection(host, port)
            with closing(to_client), closing(to_server), suppress(asyncio.CancelledError):
                while request := await client.read(4096):
                    _, op, flags, _ = HEADER.unpack_from(request)
                    if op in (CHECK, RESERVE):
                        may_forget.append(bool(flags & MAY_FORGET_ID))
                    to_server.write(request)
                    answer = await server.read(4096)
                    if (op := HEADER.unpack_from(answer)[1]) in to_lose:
                        return to_lose.remove(op)
                    to_client.write(answer)

        async def reserve_and_settle() -> None:
            async with await asyncio.start_server(relay, "127.0.0.1") as proxy:
                port = proxy.sockets[0].getsockname()[1]
                async with AsyncClient(f"127.0.0.1:{port}", timeout=PATIENCE) as client:
                    reservation = await client.reserve(CHAT, USER, {"tokens": 300})
                    await reservation.settle({"tokens": 100})
                    client._kept_alive_at = float("inf")
                    await client.check(CHAT, USER, {"tokens": 10})
                    client._kept_alive_at = time.monotonic() - KEEP_ALIVE
                    await client.check(CHAT, USER, {"tokens": 1})

        asyncio.run(reserve_and_settle())
        self.assertEqual((to_lose, self.left()), (set(), 889))
        # Two tries of the reservation, two of a check, and the check that keeps the session alive.
        self.assertEqual(may_forget, [False, False, True, False, False])
