#!/usr/bin/env python3
"""Receives payment webhooks, and grants or revokes prepaid credits. See docs/guides/selling.md.

It stores nothing. An order's number is the id of its grant, so events may come twice and in any order.
"""

import argparse
import base64
import hmac
import json
import re
import subprocess
import time
from email.message import Message
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

BODY_BYTES_MAX = 65_536
SECRET_BYTES_MIN = 24
SIGNATURE_AGE_SECONDS_MAX = 300
TIMEOUT_SECONDS = 20
NUMBER = re.compile(r"[0-9]{1,12}")


def is_signed(secret: bytes, headers: Message, body: bytes) -> bool:
    """Verifies a signature of Standard Webhooks. A sender that rotates its secret sends several."""
    sent_at = str(headers.get("webhook-timestamp", ""))
    if not NUMBER.fullmatch(sent_at) or abs(time.time() - int(sent_at)) > SIGNATURE_AGE_SECONDS_MAX:
        return False

    signed = f"{headers.get('webhook-id', '')}.{sent_at}.".encode() + body
    expected = b"v1," + base64.b64encode(hmac.digest(secret, signed, "sha256"))
    signatures = str(headers.get("webhook-signature", "")).encode().split()
    return any(hmac.compare_digest(expected, signature) for signature in signatures)


def command_for(event: Any, limit: str) -> list[str] | None:
    """The arguments of `tollkeeper credits` for an event, unless it does not concern credits."""
    if event["type"] == "order.refunded":
        return ["revoke", limit, f"--id={text(event['data'], 'order')}"]
    if event["type"] != "order.paid":
        return None

    order = event["data"]
    amount = order["credits"]
    if type(amount) is not int or amount < 1:
        raise ValueError("`credits` must be a whole number above 0")
    account = text(order, "account")
    if account.startswith("@"):
        raise ValueError("`account` must not begin with @, which names a file on the command line")

    command = ["grant", limit, f"account={account}", str(amount), f"--id={text(order, 'order')}"]
    if order.get("expires") is not None:
        command.append(f"--expires={text(order, 'expires')}")
    return command


def text(order: Any, field: str) -> str:
    value = order[field]
    if not isinstance(value, str) or not value or not value.isprintable():
        raise ValueError(f"`{field}` must be printable text")
    return value


class Receiver(ThreadingHTTPServer):
    def __init__(self, port: int, limit: str, secret: bytes, token_file: Path) -> None:
        super().__init__(("127.0.0.1", port), Handler)
        self.limit = limit
        self.secret = secret
        self.token_file = token_file


class Handler(BaseHTTPRequestHandler):
    server: Receiver
    timeout = TIMEOUT_SECONDS

    def do_POST(self) -> None:
        self.send_response(self.receive())
        self.send_header("Content-Length", "0")
        self.end_headers()

    def receive(self) -> HTTPStatus:
        length = self.headers.get("Content-Length", "")
        if not NUMBER.fullmatch(length):
            return HTTPStatus.LENGTH_REQUIRED
        if int(length) > BODY_BYTES_MAX:
            return HTTPStatus.REQUEST_ENTITY_TOO_LARGE
        body = self.rfile.read(int(length))
        if not is_signed(self.server.secret, self.headers, body):
            return HTTPStatus.UNAUTHORIZED

        try:
            command = command_for(json.loads(body), self.server.limit)
        except (KeyError, TypeError, ValueError) as error:
            self.log_error("cannot read the event: %r", error)
            return HTTPStatus.BAD_REQUEST
        return self.place(command) if command else HTTPStatus.OK

    def place(self, arguments: list[str]) -> HTTPStatus:
        """Only an order that is on disk gets a 200. The sender repeats all others."""
        command = ["tollkeeper", "credits", *arguments, f"--token-file={self.server.token_file}"]
        try:
            subprocess.run(command, check=True, timeout=TIMEOUT_SECONDS)
        except (OSError, subprocess.SubprocessError) as error:
            self.log_error("%s", error)
            return HTTPStatus.SERVICE_UNAVAILABLE
        return HTTPStatus.OK


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("limit", metavar="API.LIMIT", help="the prepaid limit")
    parser.add_argument("--port", type=int, required=True, help="the port on 127.0.0.1")
    parser.add_argument("--secret-file", type=Path, required=True, help="the sender's signing secret, in base64")
    parser.add_argument("--token-file", type=Path, required=True, help="a token with the right `credits`")
    options = parser.parse_args()

    try:
        secret = base64.b64decode(options.secret_file.read_text().strip().removeprefix("whsec_"), validate=True)
    except (OSError, ValueError) as error:
        parser.error(f"cannot read {options.secret_file}: {error}")
    if len(secret) < SECRET_BYTES_MIN:
        parser.error(f"the secret must have at least {SECRET_BYTES_MIN} bytes, but has {len(secret)}")

    with Receiver(options.port, options.limit, secret, options.token_file) as receiver:
        print(f"listening on 127.0.0.1:{receiver.server_port}", flush=True)
        receiver.serve_forever()


if __name__ == "__main__":
    main()
