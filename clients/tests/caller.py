"""An HTTP caller, and the ways in which scenarios wait and compare."""

import http.client
import json
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2] / "tests/support"))
import harness

# Seconds after which what has not happened is taken to never happen.
PATIENCE = 30
# Milliseconds for a response that must outlast its scenario.
FOREVER = 600_000

until = partial(harness.until, seconds=PATIENCE)


def equal(found, expected, context=""):
    assert found == expected, f"expected {expected!r}, found {found!r}\n{context}"


def together(count, function):
    """Calls `function` with each number below `count`, all at once, and returns the results."""
    with ThreadPoolExecutor(count) as pool:
        return list(pool.map(function, range(count)))


@dataclass
class Response:
    request: str
    status: int
    # Names are in lower case. The values of a repeated header are joined, so that a comparison fails.
    headers: dict
    body: bytes = b""

    @property
    def from_app(self):
        return "x-app" in self.headers

    @property
    def content_type(self):
        """Hono's server for Node gives this type to every response that has none, even an empty one."""
        given = self.headers.get("content-type")
        return None if given == "text/plain; charset=UTF-8" and not self.body else given

    def has(self, status, headers):
        equal(self.status, status, self)
        for name, value in headers.items():
            equal((name, self.headers.get(name.lower())), (name, value), self)
        return self

    def passed(self, remaining, status=200):
        """The application has answered. `remaining` is None if there must have been no decision."""
        return self.has(status, {"X-App": "1", "X-Remaining": None if remaining is None else str(remaining)})

    def denied(self, status=429):
        return self.has(status, {"X-App": None, "X-Static": "yes", "Cache-Control": "no-store"})

    def refused(self, status):
        """The middleware has answered with a short text of its own, which tells nothing of the setup."""
        self.has(status, {"X-App": None})
        assert self.headers.get("content-type", "").startswith("text/plain") and 0 < len(self.body) <= 200, self
        for word in (b"tollkeeper", b"127.0.0.1", b"shop", b"strict", b"nowhere", b"token", b"`user`"):
            assert word not in self.body.lower(), self
        return self


class Caller:
    """One connection, which is kept alive."""

    def __init__(self, port, source="127.0.0.1"):
        address = None if source == "127.0.0.1" else (source, 0)
        self.connection = http.client.HTTPConnection("127.0.0.1", port, 2 * PATIENCE, address)
        self.request = self.response = None

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.leave()

    def send(self, line, attributes=None, costs=None, headers=None, body=None, **orders):
        """Sends `METHOD TARGET`. Orders are for the application: `hold_ms=5` is the header `X-Hold-Ms: 5`."""
        headers = {f"X-{name.replace('_', '-').title()}": str(value) for name, value in orders.items()} | (headers or {})
        for name, value in (("X-Attributes", attributes), ("X-Costs", costs)):
            if value is not None:
                headers[name] = json.dumps(value)
        self.request = f"{line[:100]} {str(headers)[:200]}"
        self.connection.request(*line.split(" "), body, headers)
        return self

    def head(self):
        self.response = self.connection.getresponse()
        headers = {name.lower(): self.response.getheader(name) for name in self.response.headers}
        return Response(self.request, self.response.status, headers)

    def answer(self):
        response = self.head()
        response.body = self.response.read()
        return response

    def ask(self, line, attributes=None, **more):
        return self.send(line, attributes, **more).answer()

    def leave(self):
        if self.response:
            self.response.close()
        self.connection.close()
