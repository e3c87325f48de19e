"""The server for the tests of applications, and the variable that switches the middleware off."""

import os
import tempfile
import unittest
from datetime import timedelta
from pathlib import Path
from unittest import mock

from tollkeeper import Client, WSGIMiddleware
from tollkeeper.testing import Server, ServerError

PROGRAM = os.environ.get("TOLLKEEPER", "")


def application(_, start_response):
    start_response("200 OK", [])
    return [b""]


def statuses(middleware):
    seen = []
    for _ in range(3):
        environ = {"REQUEST_METHOD": "GET", "PATH_INFO": "/", "REMOTE_ADDR": "192.0.2.1"}
        list(middleware(environ, lambda status, *_: seen.append(int(status[:3]))))
    return seen


class Testing(unittest.TestCase):
    def environment(self, **variables):
        patch = mock.patch.dict(os.environ, variables)
        patch.start()
        self.addCleanup(patch.stop)

    def policy(self, quota):
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.environment(TOLLKEEPER_PROGRAM=PROGRAM, TOLLKEEPER_DATA=directory.name)
        path = Path(directory.name, "policy.toml")
        path.write_text(f'schema = 1\napi.shop.limit.visits = {{ per = ["ip"], fixed = "{quota}" }}\n')
        return path

    @unittest.skipUnless(PROGRAM, "TOLLKEEPER is not set")
    def test_an_application_with_its_usual_settings_asks_the_server_of_the_test(self):
        with Server(self.policy("2/min")) as server:
            settings = {"servers": "127.0.0.1:1", "token_file": "/nowhere", "timeout": 60}
            middleware = WSGIMiddleware(application, "shop", tls="/nowhere", **settings)
            for change in [server.reset, server.reset, lambda: server.advance(timedelta(days=400))]:
                change()
                self.assertEqual(statuses(middleware), [200, 200, 429])
            with Client(**settings) as client:
                self.assertFalse(client.check("shop", {"method": "GET", "path": "/", "ip": "192.0.2.1"}).allowed)
            self.assertRaises(ServerError, server.advance, -1)
        self.assertRaises(ConnectionRefusedError, server.reset)
        self.assertFalse(os.environ["TOLLKEEPER_TEST_SERVER"])

    @unittest.skipUnless(PROGRAM, "TOLLKEEPER is not set")
    def test_a_wrong_policy_is_explained(self):
        self.assertRaisesRegex(ServerError, "policy.toml:2", Server, self.policy("many"))

    def test_the_middleware_says_that_it_is_off(self):
        self.environment(TOLLKEEPER_OFF="1")
        with self.assertLogs("tollkeeper") as logs:
            middleware = WSGIMiddleware(application, "shop", servers="127.0.0.1:1", when_unavailable="deny")
            self.assertEqual(statuses(middleware), [200] * 3)
        self.assertEqual(["TOLLKEEPER_OFF" in line for line in logs.output], [True])
        self.environment(TOLLKEEPER_OFF="no")
        self.assertRaisesRegex(ValueError, "TOLLKEEPER_OFF", WSGIMiddleware, application, "shop")
