"""The middleware for `MIDDLEWARE`, in Django's own test clients and its ASGI handler, against a real server."""

import asyncio
import gc
import importlib.util
import logging
import os
import tempfile
import threading
import time
import unittest
from pathlib import Path
from unittest import mock

import tollkeeper
from tollkeeper.testing import Server

PROGRAM = os.environ.get("TOLLKEEPER", "")
if HAS_DJANGO := importlib.util.find_spec("django"):
    import django.conf
    from asgiref.sync import async_to_sync
    from django.core.exceptions import ImproperlyConfigured
    from django.core.handlers.asgi import ASGIHandler
    from django.http import HttpResponse, StreamingHttpResponse
    from django.test import AsyncClient, Client, override_settings
    from django.urls import re_path
    from django.utils.asyncio import async_unsafe

MIDDLEWARE = "tollkeeper.django.Middleware"
POLICY = """schema = 1
[api.shop]
headers.always.X-Left = "{binding.remaining}"
attribute.page = { query = "page" }
limit.calls = { on = "GET /", per = ["key"], sliding = "2/day" }
limit.pages = { on = "GET /pages", per = ["page"], sliding = "1/day" }
limit.tries = { on = "GET /login", per = ["key"], sliding = "2/day", clear = { status = "2*" } }
limit.jobs = { on = "GET /job", per = ["key"], concurrent = 1, lease = "1hour" }
limit.turns = { on = "GET /turn", per = ["key"], bucket = "5/s burst 1", delay = "5s" }
"""
urlpatterns = []


def key_of(request):
    """Like a query of the database, this fails on an event loop."""
    return async_unsafe(lambda: {"key": request.headers.get("Key")})()


async def chunks():
    yield b"a"
    yield b"b"


async def view(request):
    if "fail" in request.GET:
        raise RuntimeError
    if "hang" in request.GET:
        await request.scope["hang"]()
    if "stream" in request.GET:
        return StreamingHttpResponse(chunks() if hasattr(request, "scope") else [b"a", b"b"])
    answer, headers = tollkeeper.answer_of(request), {"X-Left": "own"} if "own" in request.GET else {}
    return HttpResponse(str(answer and answer.remaining), status=request.GET.get("status"), headers=headers)


@unittest.skipUnless(PROGRAM and HAS_DJANGO, "needs TOLLKEEPER and Django")
class Sync(unittest.TestCase):
    def setUp(self):
        if not django.conf.settings.configured:
            django.conf.settings.configure()
        django.setup()
        urlpatterns[:] = [re_path("", view)]
        policy = Path(self.enterContext(tempfile.TemporaryDirectory()), "policy.toml")
        policy.write_text(POLICY)
        self.enterContext(mock.patch.dict(os.environ, TOLLKEEPER_PROGRAM=PROGRAM))
        self.enterContext(mock.patch.object(logging.getLogger("django.request"), "disabled", True))
        self.server = self.enterContext(Server(policy))
        self.enterContext(override_settings(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["*"], MIDDLEWARE=[MIDDLEWARE]))
        self.enterContext(mock.patch("tollkeeper.wsgi.LoopThread", self.start_thread))
        self.addCleanup(importlib.import_module("tollkeeper.django.middleware")._shared_core.cache_clear)
        self.configure()

    def start_thread(self, client):
        """A client that outlived its server would try to release its last permit for the whole timeout."""
        thread = tollkeeper.blocking.LoopThread(client)
        self.addCleanup(thread.close)
        return thread

    def configure(self, **options):
        usual = {"api": "shop", "attributes": f"{__name__}.key_of", "timeout": 60}
        self.enterContext(override_settings(TOLLKEEPER=usual | options))

    def get(self, path, key="ann"):
        return Client(raise_request_exception=False).get(path, headers={"Key": key} if key else {})

    def read(self, response):
        return b"".join(response)

    def statuses(self, *paths):
        return [self.get(path).status_code for path in paths]

    def wait_for_the_permit(self):
        deadline = time.monotonic() + 20
        while self.statuses("/job") != [200]:
            self.assertLess(time.monotonic(), deadline, "the permit is still held")

    def test_a_limit_by_key(self):
        seen = [self.get("/"), self.get("/?own"), self.get("/"), self.get("/", "bob")]
        expected = [(200, "1"), (200, "own"), (429, "0"), (200, "1")]
        self.assertEqual([(each.status_code, each["X-Left"]) for each in seen], expected)
        self.assertEqual(seen[0].content, b"1")
        with self.assertLogs("tollkeeper"):
            self.assertEqual(self.get("/", None).status_code, 400)

    def test_the_policy_reads_the_query(self):
        self.assertEqual(self.statuses("/pages?page=1", "/pages?page=2", "/pages?page=1"), [200, 200, 429])

    def test_costs_and_an_own_denial(self):
        async def costs(_):
            return {"requests": 2}

        self.configure(costs=costs, on_denied=lambda _, answer: HttpResponse(answer.binding_limit, status=418))
        self.get("/")
        denial = self.get("/")
        self.assertEqual((denial.status_code, denial.content, denial["X-Left"]), (418, b"calls.day", "0"))

    def test_statuses_are_reported(self):
        paths = ["/login?status=401", "/login", "/login?fail", "/login?status=401", "/login"]
        self.assertEqual(self.statuses(*paths), [401, 200, 500, 401, 429])

    def test_a_permit_lasts_until_the_end_of_a_stream_or_a_failure(self):
        response = self.get("/job?stream")
        self.assertEqual(self.statuses("/job"), [429])
        self.assertEqual(self.read(response), b"ab")
        self.assertEqual(self.statuses("/job?fail", "/job", "/job"), [500, 200, 200])

    def test_a_stream_that_is_dropped_frees_its_permit(self):
        self.get("/job?stream")
        self.get("/")
        gc.collect()
        self.wait_for_the_permit()

    def test_a_request_waits_for_its_turn(self):
        self.configure(max_delayed=1)
        start = time.monotonic()
        self.assertEqual(self.statuses("/turn", "/turn", "/turn"), [200] * 3)
        self.assertGreater(time.monotonic() - start, 0.39)

    def test_an_outage_and_the_switch(self):
        self.server.close()
        for choice, status in [("allow", 200), ("deny", 503)]:
            self.configure(servers=[self.server.address], timeout=0.1, when_unavailable=choice)
            with self.assertLogs("tollkeeper"):
                self.assertEqual(self.statuses("/", "/"), [status] * 2)
        with mock.patch.dict(os.environ, TOLLKEEPER_OFF="1"), self.assertLogs("tollkeeper"):
            self.assertEqual(self.statuses("/"), [200])

    def test_mounted_twice_it_counts_once(self):
        with override_settings(MIDDLEWARE=[MIDDLEWARE] * 2), self.assertLogs("tollkeeper"):
            self.assertEqual(self.statuses("/", "/", "/"), [200, 200, 429])

    def test_wrong_settings_are_named(self):
        for key, value in [("server", "x"), ("costs", 1), ("timeout", 0), ("attributes", "os.attributes")]:
            self.configure(**{key: value})
            self.assertRaisesRegex(ImproperlyConfigured, f"TOLLKEEPER.*{key}", self.get, "/")
        with override_settings(TOLLKEEPER=None):
            self.assertRaisesRegex(ImproperlyConfigured, "api", self.get, "/")


class Async(Sync):
    def get(self, path, key="ann"):
        return async_to_sync(AsyncClient(raise_request_exception=False).get)(path, headers={"Key": key} if key else {})

    def read(self, response):
        async def read():
            return b"".join([chunk async for chunk in response])

        return asyncio.run(read())

    async def leave(self, query, has_left):
        """A caller leaves when the event is set: at the latest when the view hangs, or at the first chunk."""
        messages = [{"type": "http.disconnect"}, {"type": "http.request"}]

        async def receive():
            if len(messages) == 1:
                await asyncio.to_thread(has_left.wait, 60)
            return messages.pop()

        async def hang():
            has_left.set()
            await asyncio.Event().wait()

        async def send(message):
            if message.get("body"):
                await hang()

        scope = {"type": "http", "method": "GET", "path": "/job", "headers": [(b"key", b"ann")]}
        await ASGIHandler()(scope | {"query_string": query, "hang": hang}, receive, send)

    def test_a_caller_who_leaves_frees_its_permit(self):
        async def leave(query):
            await self.leave(query, threading.Event())
            await asyncio.to_thread(self.wait_for_the_permit)

        gc.disable()
        self.addCleanup(gc.enable)
        for query in (b"hang", b"stream"):
            asyncio.run(leave(query))

    def test_so_does_one_who_leaves_during_the_check(self):
        admit, has_left, may_answer = tollkeeper.gate.Gate.admit, threading.Event(), threading.Event()

        async def admit_slowly(*arguments, **named):
            verdict = await admit(*arguments, **named)
            has_left.set()
            await asyncio.to_thread(may_answer.wait, 60)
            return verdict

        with mock.patch.object(tollkeeper.gate.Gate, "admit", admit_slowly):
            asyncio.run(self.leave(b"", has_left))
        may_answer.set()
        self.wait_for_the_permit()
