"""Uses the package as programs do that were written against the first client."""

import copy
import dataclasses
import struct
import unittest
from unittest import mock

from tollkeeper import (
    BUCKET,
    FIXED,
    MAX_IN_FLIGHT,
    NUMBERS,
    PING,
    RENDERED,
    SECOND,
    Answer,
    Client,
    Handle,
    Hello,
    Inline,
    Kind,
    Reader,
    Refused,
    Request,
    answers,
    check,
    counted,
    requests,
)

from . import exercises, test_server
from .test_server import CHAT, PATIENCE, PROGRAM, USER
from .test_vectors import vector

POLICY = """schema = 1
[api.llm]
class.chat = ["POST /chat"]
[api.llm.limit]
calls = { on = "chat", per = ["user"], bucket = "100/day" }
"""


def packed(units, window_ns, burst, kind, cost=1):
    return struct.pack("<QQQQBB", cost, units, window_ns, burst, kind, 0) + counted(b"k")


class Shapes(unittest.TestCase):
    def test_the_call_that_sends_a_limit_says_what_its_arguments_mean(self):
        both = Inline(b"k", 5, 2_000_000, 3)
        self.assertEqual(both.pack(), packed(5, 2_000_000, 3, BUCKET))
        self.assertEqual(requests.check_inline([both]).tail, packed(5, 2_000_000 * SECOND, 0, FIXED))

    def test_each_way_to_write_an_old_limit(self):
        for window in (1, 2_000_000, 10 * SECOND, 366 * 86_400 * SECOND - 1):
            for limit, burst, kind in [
                (Inline(b"k", 5, window), 5, BUCKET),
                (Inline(b"k", 5, window, 7), 7, BUCKET),
                (Inline(b"k", 5, window, burst=7), 7, BUCKET),
                (Inline(b"k", 5, window, 7, BUCKET, False, 1), 7, BUCKET),
                (Inline(b"k", 5, window, 0, FIXED), 0, FIXED),
                (Inline(b"k", 5, window, 7, kind=FIXED), 0, FIXED),
                (Inline(b"k", 5, window, kind=FIXED), 0, FIXED),
                (Inline(key=b"k", units=5, window_ns=window, burst=7), 7, BUCKET),
            ]:
                self.assertEqual((limit.window_ns, limit.pack()), (window, packed(5, window, burst, kind)))
                self.assertEqual(copy.deepcopy(limit).pack(), limit.pack())
                self.assertEqual(dataclasses.replace(limit, cost=2).pack(), packed(5, window, burst, kind, 2))

    def test_only_old_limits_can_be_changed(self):
        for limit in (Inline(b"k", 5, SECOND, 7), Inline(b"k", 5, 2_000_000, 7), Inline(b"k", 5, window_ns=0, burst=7)):
            limit.cost, limit.window_ns = 2, 3 * SECOND
            self.assertEqual((limit.burst, limit.kind, limit.pack()), (7, BUCKET, packed(5, 3 * SECOND, 7, BUCKET, 2)))
        today = Inline("k", 5, 60, Kind.FIXED)
        self.assertRaises(dataclasses.FrozenInstanceError, setattr, today, "cost", 2)
        self.assertEqual({today}, {Inline("k", 5, window=60.0, kind=Kind.FIXED)})

    def test_answers_can_be_made_and_read_in_both_ways(self):
        handle, body = Handle.read(Reader(vector("prepare_answer")[16:])), vector("answer_full")[16:]
        old = Answer.read(Reader(body), NUMBERS | RENDERED, handle)
        self.assertEqual((old.allowed, bool(old), old.retry_kind, old.retry_ns), (False, True, "after", SECOND))
        self.assertEqual(old.rendered.headers, {"X-RateLimit-Limit": b"120", "Retry-After": b"1"})
        today = Answer.read(reader=answers.Reader(body, NUMBERS), handle=None)
        self.assertEqual((bool(today), today.retry_after), (False, 1))
        for answer in (old, today):
            self.assertEqual(Answer(**vars(answer)), answer)
            self.assertEqual(Answer(*vars(answer).values()), copy.deepcopy(answer))

    def test_hello_is_read_with_any_node_and_without_one(self):
        body = vector("hello_answer")[16:]
        for node in [b"", *(struct.pack("<Q", node) for node in [*range(300), 2**32 - 1])]:
            hello = Hello.read(Reader(body[:32] + node + body[40:]))
            self.assertEqual((hello.principal, hello.server[:11]), ("default", "tollkeeper/"))
            self.assertEqual(hello.maxima[MAX_IN_FLIGHT], 256)

    def test_a_refusal_has_its_details(self):
        stale = Refused(vector("error_stale_handle")[16:])
        self.assertEqual((stale.name, stale.closes, stale.detail.api), ("STALE_HANDLE", False, "media"))
        self.assertEqual(str(stale), f"STALE_HANDLE: {stale.message}")
        version = Refused(vector("error_version")[16:])
        self.assertEqual((version.closes, version.detail), (True, {"lowest": 1, "highest": 1}))
        found = Refused(vector("error_attribute_found")[16:]).detail
        self.assertEqual((list(found), found["was_sent"]), (["limit", "attribute", "was_sent", "value"], True))


@unittest.skipUnless(PROGRAM, "TOLLKEEPER is not set")
class Server(unittest.TestCase):
    def setUp(self):
        self.server = test_server.Server()
        self.addCleanup(self.server.doCleanups)
        self.server.setUp()
        self.server.stop()
        self.server.start(POLICY)
        self.host, self.port = self.server.address.split(":")
        self.client = Client(self.host, int(self.port), "test/1", PATIENCE)
        self.addCleanup(self.client.close)

    # With longer seconds, no unit returns while a busy machine makes the test wait.
    @mock.patch.object(exercises, "SECOND", 600 * SECOND)
    def test_the_exercises_of_the_first_client(self):
        exercises.exercise_inline(self.client, b"run")
        exercises.exercise_pipelining(self.client, b"run")
        exercises.exercise_batch(self.client, b"run")
        exercises.exercise_api(self.client, "llm", "chat", USER)

    def test_raw_requests(self):
        self.assertRegex(self.client.hello.server, "^tollkeeper/")
        self.assertEqual(self.client.ping(b"hello").payload, b"hello")
        with self.assertRaisesRegex(Refused, "UNSUPPORTED_FLAG"):
            self.client.wait(self.client.send(Request(PING, NUMBERS, counted(b""))))

    def test_a_subclass_with_keywords(self):
        class Counting(Client):
            def __init__(self, host, port):
                self.sent = 0
                super().__init__(host=host, port=port, timeout=PATIENCE)

            def send(self, request):
                self.sent += 1
                return super().send(request)

        with Counting(self.host, int(self.port)) as client:
            answer = client.check(handle=client.prepare("llm", class_name="chat"), attributes=USER, costs=[101])
            self.assertEqual((answer.retry_kind, answer.binding_limit, client.sent), ("never", 0, 3))
        self.assertEqual(client.socket.fileno(), -1)

    def test_a_program_can_move_to_todays_calls_one_by_one(self):
        handle = self.client.prepare("llm", "chat")
        self.client.check(handle, USER, costs=[10])
        self.assertEqual([numbers.remaining for numbers in self.client.check(CHAT, USER).limits.values()], [89])
        self.assertRaisesRegex(TypeError, "host, port", self.server.client.send, check(handle, USER))

    def test_a_lost_server_is_a_connection_error(self):
        self.server.stop()
        self.assertRaises(ConnectionError, self.client.ping)
