"""Runs the blocks of docs/billing/selling.md and payments.md."""

import base64
import calendar
import csv
import hmac
import http.client
import json
import os
import queue
import re
import subprocess
import tempfile
import threading
import time
import unittest
from contextlib import closing
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
# The server's clock only goes forward, so the guide's dates move with the year.
YEAR = time.gmtime().tm_year + 1
GUIDE = "".join((ROOT / "docs/billing" / page).read_text("utf-8") for page in ("selling.md", "payments.md"))
GUIDE = re.sub(r"\b(202[68])-", lambda year: f"{int(year[1]) - 2026 + YEAR}-", GUIDE)
SECRET = b"the secret of the tests' webhooks"
TIMEOUT = 60


def blocks(page, language):
    return re.findall(rf"^```{language}(?: [^\n]*)?\n(.*?)^```", page, re.DOTALL | re.MULTILINE)


PRINCIPALS, RECEIVER, STRIPE_RECEIVER, IMPORT = blocks(GUIDE, "sh")
# These tests start their own server, and grant through the receiver. tests/transcript types the page as it stands.
_, IDENTITY, _, FIRST_JOB, SECOND_JOB, SHOW, EXPORT = re.findall(r"^\$ (?:until )?(tollkeeper [^;\n]*)", GUIDE, re.MULTILINE)
EXPORT = EXPORT.replace("$month", f"{YEAR}-11")
(LOW_NOTICE,) = blocks((ROOT / "docs/billing/credits.md").read_text("utf-8"), "json")
PAID, REFUNDED = blocks(GUIDE, "json")[0].splitlines()


def post(address, path, body, headers):
    with closing(http.client.HTTPConnection(address, timeout=TIMEOUT)) as connection:
        connection.request("POST", path, body, {"Content-Type": "application/json", **headers})
        return connection.getresponse().status


class NoticeHandler(BaseHTTPRequestHandler):
    def do_POST(self):
        self.server.notices.put(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))
        self.send_response(204)
        self.end_headers()

    def log_message(self, *_):
        pass


class Shop(unittest.TestCase):
    def setUp(self):
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        self.folder = Path(folder.name)
        (self.folder / "tollkeeper").symlink_to(os.environ["TOLLKEEPER_PROGRAM"])
        self.environment = {"PATH": f"{self.folder}:{ROOT / 'examples/billing'}:{os.environ['PATH']}"}
        self.write("policy.toml", blocks(GUIDE, "toml")[0])
        self.write("orders.csv", blocks(GUIDE, "csv")[0])
        self.write("payments.secret", base64.b64encode(SECRET).decode())

    def write(self, name, text):
        (self.folder / name).write_text(text)

    def spawn(self, command, stderr):
        pipes = {"stdout": subprocess.PIPE, "stderr": stderr, "encoding": "utf-8"}
        process = subprocess.Popen(["sh", "-ec", command], cwd=self.folder, env=self.environment, **pipes)
        self.addCleanup(process.stdout.close)
        self.addCleanup(process.wait)
        self.addCleanup(process.kill)
        return process

    def shell(self, command, code=0):
        process = self.spawn(command, subprocess.PIPE)
        output, errors = process.communicate(timeout=TIMEOUT)
        self.assertNotIn("Traceback", errors)
        self.assertEqual(process.returncode, code, f"{command}\n{output}{errors}")
        return output

    def start(self, command):
        """Returns a server's process, and the line that says that it is ready."""
        with (self.folder / "log").open("a") as log:
            process = self.spawn(f"exec {command}", log)
        ready = process.stdout.readline()
        self.assertTrue(ready, (self.folder / "log").read_text())
        return process, ready

    def serve(self, flags):
        ports = "--listen 127.0.0.1:0 --admin 127.0.0.1:0"
        self.server, ready = self.start(f"tollkeeper serve --policy policy.toml {ports} {flags}")
        self.environment["TOLLKEEPER_SERVER"] = re.search(r"binary (\S+)", ready)[1]
        self.environment["TOLLKEEPER_ADMIN"] = re.search(r"admin http://(\S+)", ready)[1]

    def crash(self):
        self.server.kill()
        self.server.wait()

    def advance(self, seconds):
        body = json.dumps({"by": f"{int(seconds)}s"})
        self.assertEqual(post(self.environment["TOLLKEEPER_ADMIN"], "/v1/test/advance", body, {}), 200)

    def serve_in_november(self, flags=""):
        self.serve(f"--for-tests {flags}")
        self.advance(calendar.timegm((YEAR, 11, 20, 0, 0, 0)) - time.time())

    def start_receiver(self, command=RECEIVER):
        self.shell(IDENTITY)
        self.shell(PRINCIPALS)
        _, ready = self.start(command.replace("8090", "0"))
        self.receiver = ready.split()[-1]

    def start_webhook(self):
        webhook = HTTPServer(("127.0.0.1", 0), NoticeHandler)
        webhook.notices = queue.Queue()
        threading.Thread(target=webhook.serve_forever, daemon=True).start()
        self.addCleanup(webhook.server_close)
        self.addCleanup(webhook.shutdown)
        return webhook

    def deliver(self, event, status=200, secret=SECRET, age=0):
        sent_at = str(int(time.time()) - age)
        signature = base64.b64encode(hmac.digest(secret, f"m1.{sent_at}.{event}".encode(), "sha256")).decode()
        headers = {"webhook-id": "m1", "webhook-timestamp": sent_at, "webhook-signature": f"v1,b2xk v1,{signature}"}
        self.assertEqual(post(self.receiver, "/", event, headers), status, (self.folder / "log").read_text())

    def assert_books(self, show=SHOW, **expected):
        statement = json.loads(self.shell(f"{show.strip()} --json"))
        self.assertEqual({name: statement[name] for name in expected}, expected)
        return statement


class Selling(Shop):
    def test_the_commands_of_the_guide(self):
        webhook = self.start_webhook()
        url = f"http://127.0.0.1:{webhook.server_port}/"
        self.serve_in_november(f"--webhook {url} --webhook-secret-file payments.secret")
        self.start_receiver()
        for _ in range(2):
            self.deliver(PAID)
            self.shell(FIRST_JOB)
        self.assert_books(granted=5000, used=4920, balance=80)

        notice = webhook.notices.get(timeout=TIMEOUT)
        shown = json.loads(LOW_NOTICE)
        del shown["data"]["hash"]
        self.assertEqual(notice["type"], shown["type"])
        self.assertEqual({name: notice["data"][name] for name in shown["data"]}, shown["data"])

        self.shell(SECOND_JOB)
        self.assertIn("order-4711", self.shell(SHOW))
        self.shell(EXPORT, code=1)
        self.advance(12 * 86400)
        self.shell(f"for _ in $(seq 400); do {EXPORT.strip()} && exit; sleep 0.1; done; exit 1")
        rows = csv.DictReader(self.shell("cat month.csv").splitlines())
        parts = [(row["key.account"], row["limit"].split(".")[0], int(row["units"])) for row in rows]
        self.assertCountEqual(parts, [("acme", "plan", 1000), ("acme", "credits", 5000), ("acme", "overage", 220)])

    def test_refunds_come_twice_or_early(self):
        self.serve_in_november()
        self.start_receiver()
        self.deliver(PAID)
        self.shell(FIRST_JOB)
        for event in (REFUNDED, REFUNDED, PAID):
            self.deliver(event)
            self.deliver(event.replace("4711", "4712"))
        self.assert_books(granted=5000, used=4920, revoked=80, balance=0)

    def test_a_partial_refund_names_the_sum_so_far(self):
        self.serve_in_november()
        self.start_receiver()
        self.deliver(PAID)
        for units, status in [(1500, 200), (1000, 200), (1500, 200), (0, 400)]:
            self.deliver(REFUNDED.replace("}}", f', "credits_refunded": {units}}}}}'), status)
        self.assert_books(revoked=1500, balance=3500)

    def test_wrong_events_grant_nothing(self):
        self.serve_in_november()
        self.start_receiver()
        self.deliver(PAID, 401, secret=b"another")
        self.deliver(PAID, 401, age=600)
        self.assertEqual(post(self.receiver, "/", PAID, {}), 401)
        for event in ("{", "[]", PAID.replace("5000", "-1"), PAID.replace("acme", "@orders.csv")):
            self.deliver(event, 400)
        self.deliver(PAID.replace("order.paid", "order.created"))
        self.shell(SHOW, code=1)

        self.deliver(PAID)
        self.deliver(PAID.replace("5000", "6000"), 503)
        self.assert_books(granted=5000)
        self.shell("tollkeeper override set shop.plan account=acme off --token-file payments.token", code=2)

    def test_orders_are_sent_again_after_a_crash_and_a_restore(self):
        self.serve("--data data")
        self.start_receiver()
        self.deliver(PAID)
        self.shell("tollkeeper backup shop.backup")
        self.shell(IMPORT)
        self.shell("tollkeeper restore shop.backup --data restored")

        for data, granted in [("data", 7700), ("restored", 5000)]:
            self.crash()
            self.serve(f"--data {data}")
            self.assertTrue(self.assert_books(granted=granted)["gaps"], data)
            self.shell(IMPORT)
            self.assert_books(granted=7700, revoked=2000, balance=5700)
