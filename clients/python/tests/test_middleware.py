"""What the scenarios cannot reach: the rules of ASGI and WSGI, forks, mounts and WebSockets."""

import asyncio
import io
import struct
import sys
import unittest
from wsgiref.util import setup_testing_defaults
from wsgiref.validate import validator

from tollkeeper import ASGIMiddleware, BadAnswer, WSGIMiddleware
from tollkeeper.answers import Reader
from tollkeeper.asgi import READ_AHEAD_BYTES_MAX
from tollkeeper.gate import Verdict
from tollkeeper.requests import CAN_WAIT, CHECK, HEADER, HELLO, PREPARE, RELEASE, REPORT

from .mock import PATIENCE, Mock, until, with_permit
from .test_vectors import MEDIA, vector

FORKS = """
import os, sys, tollkeeper, warnings
warnings.simplefilter("ignore", DeprecationWarning)
app = tollkeeper.WSGIMiddleware(None, "media", servers=sys.argv[1], timeout=60)
def ask(): app({"REQUEST_METHOD": "GET"}, lambda status, _: print(status, flush=True))
ask()
if os.fork(): os.wait()
ask()
"""


async def ok(scope, receive, send):
    await send({"type": "http.response.start", "status": 200})
    await send({"type": "http.response.body"})


class Middleware(unittest.IsolatedAsyncioTestCase):
    async def asyncSetUp(self):
        asyncio.get_running_loop().set_debug(False)
        self.mock, self.inbox, self.sent = await Mock().start(self), asyncio.Queue(), []
        self.settings = {"api": "media", "servers": self.mock.address, "timeout": PATIENCE}

    def answer(self, frame):
        self.mock.script[CHECK] = lambda *_: frame

    async def test_a_cost_without_a_value_is_left_out(self):
        middleware = WSGIMiddleware(lambda *_: [b"ok"], costs=lambda _: {"requests": None}, **self.settings)
        self.assertEqual(await asyncio.to_thread(middleware, {"REQUEST_METHOD": "GET"}, None), [b"ok"])

    async def test_a_wsgi_request_can_wait_only_while_there_is_a_thread_for_it(self):
        def flags(threads, **settings):
            def app(environ, start_response):
                return []

            middleware = WSGIMiddleware(app, **self.settings, **settings)
            for _ in range(2):
                middleware({"REQUEST_METHOD": "GET", "wsgi.multithread": threads}, None)
            return bool(HEADER.unpack_from(self.mock.seen[CHECK][-1])[2] & CAN_WAIT)

        for threads, max_delayed, expected in (
            (True, None, True),
            (False, None, False),
            (False, 1, True),
            (True, 0, False),
        ):
            self.assertEqual(await asyncio.to_thread(flags, threads, max_delayed=max_delayed), expected)
        with self.assertRaisesRegex(ValueError, "max_delayed"):
            WSGIMiddleware(None, "media", max_delayed=-1)

    def count_reports(self):
        """Has the API count reports, with `status` in place of its last attribute."""
        handle = bytearray(vector("prepare_answer").replace(b"\x0arequest_id", b"\x06status"))
        handle[:4], handle[21] = struct.pack("<I", len(handle)), 1
        self.mock.script[PREPARE] = lambda *_: bytes(handle)

    def reported(self):
        return [request[-3:].decode() for request in self.mock.seen.get(REPORT, ())]

    async def asgi(self, app, attributes=None, **scope):
        async def send(message):
            self.sent.append(message)

        middleware = ASGIMiddleware(app, attributes=attributes, **self.settings)
        self.addAsyncCleanup(middleware._client().close)
        await middleware({"type": "http", "method": "GET", "path": "/", "headers": [], **scope}, self.inbox.get, send)

    async def wsgi(self, app, attributes=None, **environ):
        def start_response(status, headers, exc_info=None):
            self.sent.append((status, exc_info and exc_info[0]))
            return self.sent.append

        def serve():
            body = validator(middleware)(environ, start_response)
            try:
                return b"".join(body)
            finally:
                body.close()

        environ = {"QUERY_STRING": "", "SCRIPT_NAME": "", "PATH_INFO": "/", **environ}
        setup_testing_defaults(environ)
        middleware = WSGIMiddleware(app, attributes=attributes, **self.settings)
        try:
            return await asyncio.to_thread(serve)
        finally:
            await asyncio.to_thread(middleware._thread().close)

    def assert_sent(self, *values):
        expected = b"".join(struct.pack("<H", len(value)) + value for value in values)
        self.assertEqual(self.mock.seen[CHECK][-1][57:], expected)

    async def test_the_path_is_the_whole_one_that_the_framework_routes_by(self):
        for root, path, sent in [
            ("/v1", "/v1/images", b"/v1/images"),
            ("/v1", "/images", b"/v1/images"),
            ("/v1", "/v1x", b"/v1/v1x"),
            ("", "/images\n", b"/images"),
            ("", "/a?b#%41\\é", b"/a%3Fb%23%2541%5C\xc3\xa9"),
            ("", "/;a/..;/b;c", b"/%3Ba/..%3B/b;c"),
        ]:
            await self.asgi(ok, root_path=root, path=path)
            self.assert_sent(b"GET", sent)
        self.answer(vector("answer_full"))
        self.assertEqual(await self.wsgi(None, SCRIPT_NAME="/v1", PATH_INFO="/\xc3\xa9"), b'{"error":"too many"}')
        self.assert_sent(b"GET", b"/v1/\xc3\xa9")

    async def test_a_header_reaches_the_server_as_it_came(self):
        def team(request):
            return {"team": request.headers.get("X-Team"), "path": request.headers.get("X-Missing")}

        async def team_later(request):
            return team(request)

        await self.asgi(ok, team_later, headers=[(b"x-team", b"\xff\xc3\xa9"), (b"x-team", b"other")])
        self.assert_sent(b"GET", b"/", b"\xff\xc3\xa9")
        self.answer(vector("answer_full"))
        await self.wsgi(None, team, HTTP_X_TEAM="\xff\xc3\xa9")
        self.assert_sent(b"GET", b"/", b"\xff\xc3\xa9")

    async def test_a_body_is_read_ahead_within_a_bound_and_arrives_whole(self):
        async def app(scope, receive, send):
            await until(lambda: self.inbox.qsize() < 20)
            self.assertEqual(self.inbox.qsize(), 16)
            self.assertEqual([(await receive())["body"] for _ in chunks], chunks)
            self.assertEqual(self.mock.count(RELEASE), 0)
            self.inbox.put_nowait({"type": "http.disconnect"})
            await until(lambda: self.mock.count(RELEASE))
            self.assertEqual(await receive(), {"type": "http.disconnect"})

        chunks = [bytes([number]) * (READ_AHEAD_BYTES_MAX // 4) for number in range(20)]
        for chunk in chunks:
            self.inbox.put_nowait({"type": "http.request", "body": chunk, "more_body": True})
        self.answer(with_permit())
        await self.asgi(app)

    async def test_a_caller_who_expects_100_continue_is_not_read_from(self):
        async def app(scope, receive, send):
            await asyncio.sleep(0)
            self.assertEqual(self.inbox.qsize(), 1)
            self.assertEqual((await receive())["body"], b"late")

        self.inbox.put_nowait({"type": "http.request", "body": b"late"})
        self.answer(with_permit())
        await self.asgi(app, headers=[(b"expect", b"100-continue")])

    async def test_a_websocket_handshake_is_checked(self):
        self.answer(vector("answer_full"))
        for extensions in ({}, {"websocket.http.response": {}}):
            self.inbox.put_nowait({"type": "websocket.connect"})
            await self.asgi(None, type="websocket", extensions=extensions)
        self.assertEqual([message.get("status") for message in self.sent], [None, 429, None])
        self.assertEqual(self.sent[0]["type"], "websocket.close")

    async def test_the_lifespan_fetches_the_policy_and_closes_the_connection(self):
        async def app(scope, receive, send):
            await send({"type": "lifespan.startup.complete"})
            await until(lambda: self.mock.count(PREPARE))
            await send({"type": "lifespan.shutdown.complete"})
            await until(self.mock.writers[0].is_closing)

        await self.asgi(app, type="lifespan")
        self.assertEqual((len(self.sent), self.mock.count(CHECK)), (2, 0))

    async def test_wrong_settings_fail_the_start(self):
        def build_middleware_stack():
            return ASGIMiddleware(ok, "")

        async def send(message):
            self.sent.append(message["type"])

        for wrong in [{"api": "a/b/c"}, {"servers": "a:99999"}, {"servers": []}, {"timeout": 0}, {"costs": {}}]:
            for kind in (ASGIMiddleware, WSGIMiddleware):
                self.assertRaises((ValueError, TypeError), kind, ok, **{**self.settings, **wrong})
        self.inbox.put_nowait({"type": "lifespan.startup"})
        with self.assertRaises(ValueError):
            await build_middleware_stack()({"type": "lifespan"}, self.inbox.get, send)
        self.assertEqual(self.sent, ["lifespan.startup.failed"])

    async def test_wsgi_reports_the_status_that_replaced_the_first_and_closes_the_body(self):
        def app(environ, start_response):
            start_response("200 OK", [("Content-Type", "text/plain")])
            headers = [("Content-Type", "text/plain"), ("Content-Length", "5")]
            start_response("503 Sorry", headers, (KeyError, KeyError(), None))
            return body

        body = io.BytesIO(b"sorry")
        self.count_reports()
        self.answer(with_permit())
        self.assertEqual(await self.wsgi(app), b"sorry")
        self.assertEqual(self.sent, [("200 OK", None), ("503 Sorry", KeyError)])
        self.assertEqual((body.closed, self.reported(), self.mock.count(RELEASE)), (True, ["503"], 1))

    async def test_a_wsgi_body_that_fails_counts_as_500(self):
        def app(environ, start_response):
            start_response("200 OK", [("Content-Type", "text/plain")])
            yield {}["missing"]

        self.count_reports()
        self.answer(with_permit())
        with self.assertRaises(KeyError):
            await self.wsgi(app)
        self.assertEqual((self.reported(), self.mock.count(RELEASE)), (["500"], 1))

    async def test_a_forked_process_connects_by_itself_and_leaves_its_parent_alone(self):
        self.answer(vector("answer_full"))
        pipes = {"stdout": asyncio.subprocess.PIPE, "stderr": asyncio.subprocess.STDOUT}
        child = await asyncio.create_subprocess_exec(sys.executable, "-B", "-c", FORKS, self.mock.address, **pipes)
        output, _ = await asyncio.wait_for(child.communicate(), PATIENCE)
        self.assertEqual((output.decode(), self.mock.count(HELLO)), ("429 Too Many Requests\n" * 3, 2))

    def test_a_cut_answer_is_no_verdict(self):
        for whole in map(vector, ["answer_permit", "answer_terse_allow"]):
            for length in range(HEADER.size, len(whole)):
                reader = Reader(whole[HEADER.size : length], HEADER.unpack_from(whole)[2])
                self.assertRaises(BadAnswer, Verdict.read, reader, MEDIA)
