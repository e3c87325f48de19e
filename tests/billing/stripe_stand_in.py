"""Stands in for Stripe's `POST /v1/billing/meter_events`, on loopback.

The fields and their bounds are those of Stripe's OpenAPI file, its guide to recording usage, and its changelog of
2026-04-22. These do not give the answer to a repeated identifier, which is as github.com/langfuse/langfuse/pull/16292
reports it. The other messages are made up.

Run as `stripe_stand_in.py PORT`, it prints each event that it accepts. It then accepts any timestamp, so that it works
with a server whose clock was advanced.
"""

import json
import re
import sys
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl

DAY = 86400
KEY = "sk_test_standin"
FIELDS = {"event_name", "identifier", "timestamp", "payload[stripe_customer_id]", "payload[value]"}


def error(status, message="as the test asks"):
    return status, {"error": {"type": "api_error" if status >= 500 else "invalid_request_error", "message": message}}


class Stripe(ThreadingHTTPServer):
    """Each of `faults` answers one request, or hangs up with `None`. It gets a function that does the usual work."""

    checks_timestamps = True

    def __init__(self, now, port=0):
        super().__init__(("127.0.0.1", port), Handler)
        self.now, self.events, self.faults = now, [], []
        self.requests = []
        self.url = f"http://127.0.0.1:{self.server_port}"
        threading.Thread(target=self.serve_forever, args=[0.01], daemon=True).start()

    def close(self):
        self.shutdown()
        self.server_close()

    def create(self, path, headers, form):
        self.requests.append((path, headers["Content-Type"], form))
        if headers["Authorization"] != f"Bearer {KEY}":
            return error(401, "unknown key")
        if path != "/v1/billing/meter_events":
            return error(404, "unknown path")
        if headers["Content-Type"] != "application/x-www-form-urlencoded" or set(form) != FIELDS:
            return error(400, "missing or unknown fields")
        name, identifier, timestamp, now = form["event_name"], form["identifier"], int(form["timestamp"]), self.now()
        if max(len(name), len(identifier)) > 100 or not re.fullmatch(r"-?\d{1,15}", form["payload[value]"]):
            return error(400, "a field is too long, or no whole number")
        if self.checks_timestamps and not now - 35 * DAY <= timestamp <= now + 300:
            return error(400, "the timestamp is out of range")
        if any(event["identifier"] == identifier and event["created"] > now - DAY for event in self.events):
            return error(400, f"An event already exists with identifier {identifier}.")
        event = {
            "object": "billing.meter_event",
            "created": int(now),
            "event_name": name,
            "identifier": identifier,
            "livemode": False,
            "payload": {key: form[f"payload[{key}]"] for key in ("stripe_customer_id", "value")},
            "timestamp": timestamp,
        }
        self.events.append(event)
        return 200, event


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_POST(self):
        form = dict(parse_qsl(self.rfile.read(int(self.headers["Content-Length"])).decode("ascii")))

        def work():
            return self.server.create(self.path, self.headers, form)

        answer = self.server.faults.pop(0)(work) if self.server.faults else work()
        if answer is None:
            self.close_connection = True
            return
        status, body = answer
        data = body if isinstance(body, bytes) else json.dumps(body).encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(data)))
        self.end_headers()
        self.wfile.write(data)

    def log_message(self, *_):
        pass


class PrintingStripe(Stripe):
    checks_timestamps = False

    def create(self, path, headers, form):
        status, body = super().create(path, headers, form)
        if status == 200:
            print(body["event_name"], *body["payload"].values(), flush=True)
        return status, body


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    print("listening on", PrintingStripe(time.time, int(sys.argv[1])).url, flush=True)
    threading.Event().wait()
