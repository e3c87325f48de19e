"""Limits on single routes, in the test client of each real framework, against a real server or a mock."""

import asyncio
import importlib.util
import itertools
import os
import re
import socket
import subprocess
import tempfile
import time
import unittest
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, patch

import tollkeeper
from tollkeeper.requests import CAN_WAIT, CHECK, HEADER, RELEASE, WAIT

from .mock import PATIENCE, Mock, until, with_permit
from .test_waits import PROVISIONAL, READY, TICKET, is_resumed

PROGRAM = os.environ.get("TOLLKEEPER", "")
POLICY = """schema = 1
[api.shop]
headers.always.X-Left = "{binding.remaining}"
limit.tries = { on = "POST /pay", per = ["user"], sliding = "2/day", clear = { status = "2*" } }
limit.jobs = { on = "POST /pay", per = ["user"], concurrent = 1, lease = "1hour", mode = "shadow" }
"""


@unittest.skipUnless(PROGRAM and importlib.util.find_spec("fastapi"), "needs TOLLKEEPER and the frameworks")
class Routes(unittest.TestCase):
    """Each application logs in by the header `X-User`, and `/pay` answers with the status in its form."""

    def setUp(self):
        folder = self.enterContext(tempfile.TemporaryDirectory())
        Path(folder, "p.toml").write_text(POLICY)
        command = [os.path.abspath(PROGRAM), "serve", "--listen=127.0.0.1:0", "--admin=127.0.0.1:0", "--policy=p.toml"]
        streams = {"stdout": subprocess.PIPE, "stderr": subprocess.DEVNULL, "text": True}
        server = self.enterContext(subprocess.Popen(command, cwd=folder, **streams))
        self.addCleanup(server.kill)
        self.settings = {"servers": re.search(r"binary (\S+)", server.stdout.readline())[1], "timeout": 60}

    def try_out(self, post):
        def pay(user, status):
            response = post("/pay", data={"status": status}, headers={"X-User": user})
            return response.status_code, response.headers.get("X-Left")

        statuses = [402, 200, 402, 402, 200]
        expected = [(402, "1"), (200, "0"), (402, "1"), (402, "0"), (429, "0")]
        self.assertEqual([pay("ann", status) for status in statuses], expected)
        self.assertEqual(pay("bob", 200), (200, "1"))
        client, deadline = tollkeeper.Client(**self.settings), time.monotonic() + 60
        self.addCleanup(client.close)
        while not client.peek("shop", {"method": "POST", "path": "/pay", "user": "bob"}).limits["jobs"].remaining:
            self.assertLess(time.monotonic(), deadline, "the permit is still held")

    def test_fastapi(self):
        from fastapi import Depends, FastAPI, HTTPException, Request, Response
        from fastapi.testclient import TestClient

        from tollkeeper.routes.fastapi import RouteLimits, limit

        def login(request: Request):
            if "X-User" not in request.headers:
                raise HTTPException(401)
            return request.headers["X-User"]

        app = FastAPI()
        app.add_middleware(RouteLimits)
        limited = limit("shop", attributes=lambda user=Depends(login): {"user": user}, **self.settings)  # noqa: B008

        @app.post("/pay", dependencies=[limited])
        async def pay(request: Request):
            self.assertTrue(tollkeeper.answer_of(request))
            if (await request.body()) == b"status=402":
                raise HTTPException(402)
            return Response()

        client = self.enterContext(TestClient(app))
        self.assertEqual(client.post("/pay").status_code, 401)
        self.try_out(client.post)

    def test_flask(self):
        from flask import Flask, abort, g, request

        from tollkeeper.routes.flask import limit

        app = Flask(__name__)

        @app.before_request
        def login():
            g.user = request.headers.get("X-User") or abort(401)

        @app.post("/pay")
        @limit("shop", attributes=lambda request: {"user": g.user, **request.form}, **self.settings)
        def pay():
            self.assertTrue(tollkeeper.answer_of(request))
            return "", int(request.form["status"])

        self.try_out(app.test_client().post)

    def test_django(self):
        import django
        from asgiref.sync import async_to_sync
        from django.conf import settings
        from django.http import HttpResponse
        from django.test import AsyncClient, Client, override_settings
        from django.urls import clear_url_caches, path

        from tollkeeper.routes.django import limit

        def pay(request):
            self.assertTrue(tollkeeper.answer_of(request))
            return HttpResponse(status=int(request.POST["status"]))

        async def pay_async(request):
            return pay(request)

        class Urls:
            urlpatterns = ()

        if not settings.configured:
            settings.configure()
        self.enterContext(override_settings(ROOT_URLCONF=Urls, ALLOWED_HOSTS=["*"]))
        django.setup()

        def post_async(path: str, **named: Any) -> HttpResponse:
            return async_to_sync(AsyncClient().post)(path, **named)

        for view, is_asgi in itertools.product((pay, pay_async), (False, True)):
            self.setUp()
            limited = limit("shop", attributes=lambda request: {"user": request.headers["X-User"]}, **self.settings)
            Urls.urlpatterns = (path("pay", limited(view)),)
            clear_url_caches()
            self.try_out(post_async if is_asgi else Client().post)

    def test_without_a_server_only_the_first_request_of_a_test_client_waits(self):
        from fastapi import FastAPI
        from fastapi.testclient import TestClient

        closed = self.enterContext(socket.socket())
        closed.bind(("127.0.0.1", 0))
        app = FastAPI()
        middleware = tollkeeper.ASGIMiddleware(app, "shop", servers=f"127.0.0.1:{closed.getsockname()[1]}", timeout=0.2)
        with self.assertLogs("tollkeeper"):
            self.assertEqual(TestClient(middleware).get("/").status_code, 404)
            # A request that waited for this timeout would end the test's patience.
            middleware._gate._timeout = 3600
            self.assertEqual([TestClient(middleware).get("/").status_code for _ in range(3)], [404] * 3)


@unittest.skipUnless(importlib.util.find_spec("fastapi"), "needs the frameworks")
class WaitingRoutes(unittest.IsolatedAsyncioTestCase):
    """The mock queues each check, and holds its WAIT."""

    async def asyncSetUp(self) -> None:
        import django.conf

        if not django.conf.settings.configured:
            django.conf.settings.configure()
        asyncio.get_running_loop().set_debug(False)
        self.mock = await Mock().start(self)
        self.mock.script[CHECK] = lambda request, _: with_permit() if is_resumed(request) else PROVISIONAL
        self.mock.script[WAIT] = lambda *_: None
        self.settings = {"servers": self.mock.address, "timeout": 10 * PATIENCE}
        self.enterContext(patch("tollkeeper.wsgi.LoopThread", self.start_thread))

    def start_thread(self, client: tollkeeper.AsyncClient) -> tollkeeper.blocking.LoopThread:
        thread = tollkeeper.blocking.LoopThread(client)
        self.addAsyncCleanup(asyncio.to_thread, thread.close)
        return thread

    def django_view(self, **settings: Any) -> Any:
        from django.http import HttpResponse
        from django.utils.asyncio import async_unsafe

        from tollkeeper.routes.django import limit

        @limit("media", attributes=async_unsafe(lambda _: {}), **self.settings, **settings)
        async def view(_: object) -> HttpResponse:
            return HttpResponse()

        # The client's finalizer waits for the mock, so it must not run on the mock's event loop.
        self.view = view
        return view

    def checks_can_wait(self) -> list[bool]:
        return [bool(HEADER.unpack_from(request)[2] & CAN_WAIT) for request in self.mock.seen[CHECK]]

    async def cancel_while_waiting(self, serving: asyncio.Task[Any]) -> None:
        await until(lambda: self.mock.count(WAIT))
        serving.cancel()
        await until(lambda: serving.cancelled() and self.mock.seen[WAIT][-1][16:] == TICKET + bytes(8))
        self.assertEqual(self.mock.count(CHECK), 1)

    async def test_a_cancelled_fastapi_request_leaves_the_queue(self) -> None:
        from fastapi import FastAPI

        from tollkeeper.routes.fastapi import RouteLimits, limit

        app = FastAPI()
        app.add_middleware(RouteLimits)
        app.get("/", dependencies=[limit("media", **self.settings)])(lambda: None)
        scope = {"type": "http", "method": "GET", "path": "/", "query_string": b"", "headers": []}
        await self.cancel_while_waiting(asyncio.create_task(app(scope, asyncio.Queue().get, AsyncMock())))

    async def test_a_cancelled_django_request_leaves_the_queue(self) -> None:
        from django.test import AsyncRequestFactory

        view = self.django_view(max_delayed=1)
        await self.cancel_while_waiting(asyncio.create_task(view(AsyncRequestFactory().get("/"))))

    async def test_an_async_django_view_waits_by_default_under_asgi(self) -> None:
        from django.test import AsyncRequestFactory

        self.mock.script[WAIT] = lambda *_: READY
        response = await self.django_view()(AsyncRequestFactory().get("/"))
        self.assertEqual((response.status_code, self.checks_can_wait()), (200, [True, True]))
        await until(lambda: self.mock.count(RELEASE))

    async def test_an_async_django_view_does_not_block_a_wsgi_server_without_threads(self) -> None:
        from django.test import RequestFactory

        del self.mock.script[CHECK]
        await self.django_view()(RequestFactory().get("/"))
        self.assertEqual(self.checks_can_wait(), [False])
