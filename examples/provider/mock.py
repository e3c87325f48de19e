#!/usr/bin/env python3
"""A mock provider with a strict rate limit, for docs/guides/outgoing-calls.md. Usage: mock.py PORT

The provider accepts 20 calls in any one second, and responds to further calls with 429 and `Retry-After: 1`. The path
`/overloaded` always responds with 429 and `Retry-After: 600`. The path `/stats` counts the responses by status.
"""

import json
import sys
import time
from collections import deque
from http.server import BaseHTTPRequestHandler, HTTPServer

CALLS_PER_SECOND = 20
OVERLOAD_SECONDS = 600

accepted_at: deque[float] = deque(maxlen=CALLS_PER_SECOND)
responses = {200: 0, 429: 0}


def admit(path: str) -> int:
    """Return 0 if the call is accepted, or else the number of seconds that the caller must wait."""
    now = time.monotonic()
    if path == "/overloaded":
        return OVERLOAD_SECONDS
    if len(accepted_at) == CALLS_PER_SECOND and now - accepted_at[0] < 1:
        return 1
    accepted_at.append(now)
    return 0


class Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        if self.path == "/stats":
            self.respond(200, json.dumps(responses))
        elif retry_after := admit(self.path):
            responses[429] += 1
            self.respond(429, "too many requests", retry_after)
        else:
            responses[200] += 1
            self.respond(200, "ok")

    def respond(self, status: int, text: str, retry_after: int = 0) -> None:
        self.send_response(status)
        if retry_after:
            self.send_header("Retry-After", str(retry_after))
        self.end_headers()
        self.wfile.write(f"{text}\n".encode())


if __name__ == "__main__":
    HTTPServer(("127.0.0.1", int(sys.argv[1])), Handler).serve_forever()
