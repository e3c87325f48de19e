#!/usr/bin/env python3
"""Receives payment webhooks, and grants or revokes prepaid credits. See docs/billing/payments.md.

The receiver is stateless and idempotent. A grant uses the id of its order or Stripe payment intent, and a refund
carries the cumulative amount, so events may be duplicated and arrive in any order.
"""

import argparse
import base64
import difflib
import hmac
import json
import re
import subprocess
import time
from collections.abc import Sequence
from email.message import Message
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

BODY_BYTES_MAX = 1_048_576
SECRET_BYTES_MIN = 24
SIGNATURE_AGE_SECONDS_MAX = 300
TIMEOUT_SECONDS = 20
NUMBER = re.compile(r"[0-9]{1,12}")
CREDITS = re.compile(r"[1-9][0-9]{0,18}")
LIMIT_NAME = re.compile(r"\w[\w-]*\.\w[\w-]*", re.ASCII)
ATTRIBUTES = ("account",)
# The similarity, from 0 to 1, at which a metadata key counts as a misspelling. `credtis` has 0.86 with `credits`.
SIMILARITY_MIN = 0.8
# API names are short, so one wrong letter costs more similarity. `aip` has 0.67 with `api`.
API_SIMILARITY_MIN = 0.65
# Other names for the optional metadata keys. The patterns match the output of `words_of`, joined by spaces.
SYNONYMS = {
    "expires": r"expir|\b(exp|ttl|until|validity|valid (for|to|days))\b",
    "credits_limit": r"^limit( credits?)?$",
}
# A dispute with one of these statuses withholds no funds, unless a refund has resolved it.
HARMLESS_DISPUTES = ("warning_needs_response", "warning_under_review", "warning_closed", "prevented", "won")
# The receiver is stateless, so it cannot tell what an earlier event has revoked.
GRANT_AGAIN = "check `credits show`, and grant again only the credits that it revoked, if any"


def is_recent(sent_at: str) -> bool:
    return bool(NUMBER.fullmatch(sent_at)) and abs(time.time() - int(sent_at)) <= SIGNATURE_AGE_SECONDS_MAX


def is_signed(secret: bytes, headers: Message, body: bytes) -> bool:
    """Verifies a Standard Webhooks signature. A sender that rotates its secret sends several."""
    sent_at = str(headers.get("webhook-timestamp", ""))
    if not is_recent(sent_at):
        return False

    signed = f"{headers.get('webhook-id', '')}.{sent_at}.".encode() + body
    expected = b"v1," + base64.b64encode(hmac.digest(secret, signed, "sha256"))
    signatures = str(headers.get("webhook-signature", "")).encode().split()
    return any(hmac.compare_digest(expected, signature) for signature in signatures)


def is_signed_by_stripe(secret: bytes, headers: Message, body: bytes) -> bool:
    """Verifies `Stripe-Signature`, which has one `v1` for each secret in use."""
    fields = [field.strip() for field in str(headers.get("Stripe-Signature", "")).split(",")]
    sent_at = next((field.removeprefix("t=") for field in fields if field.startswith("t=")), "")
    if not is_recent(sent_at):
        return False

    expected = "v1=" + hmac.digest(secret, f"{sent_at}.".encode() + body, "sha256").hex()
    return any(hmac.compare_digest(expected.encode(), field.encode()) for field in fields)


def command_for(event: Any, limit: str, attributes: Sequence[str] = ATTRIBUTES) -> list[str] | None:
    """Returns the `tollkeeper credits` arguments for an event, or None if the event does not affect credits."""
    if event["type"] == "order.paid":
        if any(text(event["data"], attribute).startswith("@") for attribute in attributes):
            raise ValueError("a customer's name must not begin with @")
        return grant_command(event["data"], limit, attributes)
    if event["type"] != "order.refunded":
        return None

    order = event["data"]
    command = ["revoke", limit, f"--id={text(order, 'order')}"]
    if order.get("credits_refunded") is not None:
        command.append(f"--refunded={count(order, 'credits_refunded')}")
    return command


def grant_command(order: Any, limit: str, attributes: Sequence[str]) -> list[str]:
    command = ["grant", limit]
    for attribute in attributes:
        value = text(order, attribute)
        if value.startswith("@"):
            value = "@" + value  # On the command line, a single @ names a file.
        command.append(f"{attribute}={value}")

    command += [str(count(order, "credits")), f"--id={text(order, 'order')}"]
    if order.get("expires") is not None:
        command.append(f"--expires={text(order, 'expires')}")
    return command


def count(order: Any, field: str) -> int:
    value = order[field]
    if type(value) is not int or value < 1:
        raise ValueError(f"`{field}` must be a whole number above 0")
    return value


def text(order: Any, field: str) -> str:
    value = order[field]
    if not isinstance(value, str) or not value or not value.isprintable():
        raise ValueError(f"`{field}` must be printable text")
    return value


class StripeEvents:
    """Handles Stripe events. Each `handle` method returns a log message."""

    other_limits: Sequence[str] = ()

    def __init__(self, mode: str, limit: str, attributes: Sequence[str], token_file: Path) -> None:
        self.mode = mode
        self.limit = limit
        self.attributes = attributes
        self.token_file = token_file

    def handle(self, event: Any) -> str:
        if event["livemode"] is not (self.mode == "live"):
            raise ValueError(f"the event is not from {self.mode} mode, which --stripe selects")
        if event.get("account"):
            raise ValueError("the event is from a connected account, which could give itself credits")

        kind = text(event, "type")
        subject = event["data"]["object"]
        if kind == "payment_intent.succeeded":
            return self.handle_payment(subject)
        if kind in ("checkout.session.completed", "checkout.session.async_payment_succeeded"):
            return self.handle_checkout(subject)

        # Revocations ignore `credits_limit`, because an operator may have granted the payment by hand. Grant ids are
        # scoped to a limit, so a revocation cannot affect another receiver's grant.
        if not subject.get("payment_intent"):
            return "ignored"
        if kind == "charge.refunded":
            return self.handle_refund(subject)
        if kind.startswith("charge.dispute."):
            return self.handle_dispute(kind, subject)
        if kind == "refund.failed":
            return f"attention: a refund of {subject['payment_intent']} failed; repay it, or {GRANT_AGAIN}"
        return "ignored"

    def reason_to_skip(self, subject: Any) -> str | None:
        """Returns a log message if a payment does not order credits of this receiver's limit."""
        metadata = subject.get("metadata") or {}
        limit = metadata.get("credits_limit", self.limit)
        if limit != self.limit:
            if self.is_misspelt_limit(limit):
                return f"attention: `credits_limit` is {limit!r}, which may be a misspelling; nothing was granted"
            return f"ignored: `credits_limit` names another limit, {limit!r}"

        if credits_of(subject):
            return None
        if key := order_key(metadata):
            return f"attention: the metadata has {key!r} but no `credits`, so nothing was granted"
        return "ignored: the metadata has no `credits`"

    def is_misspelt_limit(self, name: str) -> bool:
        """Returns whether `name` is probably a mistake, rather than the limit of another receiver."""
        if name in self.other_limits:
            return False
        if not LIMIT_NAME.fullmatch(name):
            return True

        api, _, limit = name.partition(".")
        own_api = self.limit.partition(".")[0]
        if api != own_api:
            # The token may be restricted to one API, so the server cannot confirm the limits of other APIs.
            return resembles(api, own_api, API_SIMILARITY_MIN) or f"{limit}.{api}" == self.limit
        if self.can_list(name):
            return False
        if not self.can_list(self.limit):
            raise OSError(f"cannot check whether the limit {name} exists")
        return True

    def can_list(self, limit: str) -> bool:
        command = ["tollkeeper", "credits", "list", limit, "--limit=1", f"--token-file={self.token_file}"]
        result = subprocess.run(command, stdout=subprocess.DEVNULL, timeout=TIMEOUT_SECONDS, check=False)
        return result.returncode in (0, 1)

    def handle_payment(self, intent: Any) -> str:
        if reason := self.reason_to_skip(intent):
            return reason
        if count(intent, "amount_received") < count(intent, "amount"):
            raise ValueError(f"only a part of {intent['id']} was captured; grant its credits by hand")
        return self.grant(intent["id"], intent)

    def handle_checkout(self, session: Any) -> str:
        if session["payment_status"] not in ("paid", "no_payment_required"):
            return "ignored: it is not paid yet"
        if reason := self.reason_to_skip(session):
            return reason
        if session["mode"] != "payment":
            raise ValueError("a session with `credits` must have the mode `payment`, or refunds cannot find its grant")

        # An order that a coupon pays in full has no payment intent.
        return self.grant(session["payment_intent"] or session["id"], session)

    def handle_refund(self, charge: Any) -> str:
        if not charge["captured"]:
            return "ignored: it was never paid"
        paid = count(charge, "amount_captured")
        refunded = count(charge, "amount_refunded")
        if refunded >= paid:
            return text(self.revoke(charge), "message")

        # A grant by hand can differ from the metadata, and a session's metadata is not copied to its charge. Every
        # refund revokes at least one credit, and the receipt for that revocation shows how many were bought.
        metadata = charge.get("metadata") or {}
        if grant := self.revoke(charge, "--refunded=1")["grant"]:
            bought = count(grant, "granted")
        elif CREDITS.fullmatch(metadata.get("credits", "")):
            bought = int(metadata["credits"])
        elif order_key(metadata):
            return f"attention: {charge['payment_intent']} has no grant; if you grant it by hand, resend this event"
        else:
            return "ignored: the payment has bought no credits so far"

        share_rounded_up = (bought * refunded + paid - 1) // paid
        return text(self.revoke(charge, f"--refunded={share_rounded_up}"), "message")

    def handle_dispute(self, kind: str, dispute: Any) -> str:
        if kind == "charge.dispute.funds_withdrawn" or dispute["status"] not in HARMLESS_DISPUTES:
            return text(self.revoke(dispute), "message")

        # A `resolution` is a dispute that the card network has settled by refunding the payment.
        case_type = ((dispute.get("payment_method_details") or {}).get("card") or {}).get("case_type")
        if dispute["status"] == "won":
            alert = f"attention: the dispute of {dispute['payment_intent']} is won"
            if case_type != "resolution":
                return f"{alert}; {GRANT_AGAIN}"
            result = text(self.revoke(dispute), "message")
            return f"{alert}, but counts as a refund ({result}); check that the customer was refunded"

        is_withdrawn = sum(entry["amount"] for entry in dispute.get("balance_transactions") or ()) < 0
        if case_type == "resolution" or (dispute["status"] == "prevented" and is_withdrawn):
            return text(self.revoke(dispute), "message")
        if dispute["status"] == "prevented" and case_type != "block":
            return f"attention: the dispute of {dispute['payment_intent']} was prevented; revoke it if it was refunded"
        return "ignored: no money was taken"

    def grant(self, payment: str, subject: Any) -> str:
        order = {**subject["metadata"], "order": payment, "credits": credits_of(subject)}
        receipt = self.run(grant_command(order, self.limit, self.attributes))

        if receipt["outcome"] == "granted" and receipt["grant"]["expired"]:
            return f"attention: the credits of {payment} have expired already; refund it, or grant them again"

        # A single revoked credit may be a placeholder for a refund whose size `handle_refund` could not compute.
        if receipt["grant"] and receipt["grant"]["revoked"] == 1:
            return f"attention: a refund may have come before {payment}; resend its last charge.refunded"
        for field in ("expires", "credits_limit"):
            if key := misspelling(subject["metadata"], field):
                return f"attention: {payment} was granted without `{field}`, but its metadata has {key!r}"
        return text(receipt, "message")

    def revoke(self, subject: Any, *flags: str) -> Any:
        return self.run(["revoke", self.limit, f"--id={text(subject, 'payment_intent')}", *flags])

    def run(self, arguments: list[str]) -> Any:
        command = ["tollkeeper", "credits", *arguments, "--json", f"--token-file={self.token_file}"]
        return json.loads(subprocess.check_output(command, timeout=TIMEOUT_SECONDS))


def credits_of(subject: Any) -> int | None:
    """Returns the credits in a Stripe object's metadata, where all values are strings."""
    value = (subject.get("metadata") or {}).get("credits")
    if value is None:
        return None
    if not CREDITS.fullmatch(value):
        raise ValueError(f"`credits` must be a whole number above 0, but is {value!r}")
    return int(value)


def order_key(metadata: dict[str, str]) -> str | None:
    """Returns a key which suggests that the payment is for credits."""
    for key, value in metadata.items():
        if resembles(key, "credits") or key == "credits_limit":
            return key
        # Keys such as `num_credits` and `creditAmount` are suspicious only with a number, such as 5,000 or 5k.
        mentions_credits = any("credit" in word or resembles(word, "credits") for word in words_of(key))
        if mentions_credits and not is_about_card(key) and re.search(r"\b\d", value):
            return key
    return None


def misspelling(metadata: dict[str, str], field: str) -> str | None:
    """Returns a key that resembles the optional key `field`, if `field` itself is missing."""
    if field in metadata:
        return None
    for key in metadata:
        words = words_of(key)
        # `express`, as in `express_checkout`, is as similar to `expires` as a typo is.
        is_similar = any(resembles(part, field) for part in (key, *words) if part != "express")
        if (is_similar or re.search(SYNONYMS[field], " ".join(words))) and not is_about_card(key):
            return key
    return None


def is_about_card(key: str) -> bool:
    """Returns whether a key describes the payment card, as `credit_card_last4` and `cardExpiry` do."""
    return bool(re.match(r"(credit ?)?card\b", " ".join(words_of(key))))


def words_of(key: str) -> list[str]:
    """Splits a key at punctuation and camel case, into lowercase words."""
    return [word.lower() for word in re.findall(r"[A-Z]?[a-z]+|[A-Z]+", key)]


def resembles(found: str, expected: str, similarity_min: float = SIMILARITY_MIN) -> bool:
    return difflib.SequenceMatcher(None, found.strip().lower(), expected.lower()).ratio() >= similarity_min


class Receiver(ThreadingHTTPServer):
    request_queue_size = 128
    attributes: Sequence[str] = ATTRIBUTES
    stripe: StripeEvents | None = None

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
        if self.server.stripe:
            return self.receive_from_stripe(self.server.stripe, body)
        if not is_signed(self.server.secret, self.headers, body):
            if "Stripe-Signature" in self.headers:
                self.log_error("Stripe's events need --stripe")
            return HTTPStatus.UNAUTHORIZED

        try:
            command = command_for(json.loads(body), self.server.limit, self.server.attributes)
        except (KeyError, TypeError, ValueError) as error:
            self.log_error("cannot read the event: %r", error)
            return HTTPStatus.BAD_REQUEST
        return self.place(command) if command else HTTPStatus.OK

    def receive_from_stripe(self, stripe: StripeEvents, body: bytes) -> HTTPStatus:
        if not is_signed_by_stripe(self.server.secret, self.headers, body):
            return HTTPStatus.UNAUTHORIZED

        about = "an event"
        try:
            event = json.loads(body)
            about = f"{event['id']} {event['type']} {event['data']['object'].get('id', '')}"
            self.log_message("%s: %s", about, stripe.handle(event))
        except (AttributeError, KeyError, TypeError, ValueError) as error:
            self.log_error("cannot read %s: %r", about, error)
            return HTTPStatus.BAD_REQUEST
        except (OSError, subprocess.SubprocessError) as error:
            self.log_error("%s: %s", about, error)
            return HTTPStatus.SERVICE_UNAVAILABLE
        return HTTPStatus.OK

    def place(self, arguments: list[str]) -> HTTPStatus:
        """Responds with 200 only once the order is durable. The sender retries on any other status."""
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
    parser.add_argument("--port", type=int, required=True, help="the port to listen on at 127.0.0.1")
    parser.add_argument("--secret-file", type=Path, required=True, help="file with the sender's signing secret")
    parser.add_argument("--token-file", type=Path, required=True, help="a token with the `credits` permission")
    parser.add_argument("--stripe", choices=("live", "test"), help="accept Stripe events from this mode")
    parser.add_argument("--per", action="append", metavar="ATTRIBUTE", help="repeatable `per` key (default: account)")
    parser.add_argument(
        "--other-limit", action="append", metavar="API.LIMIT", help="another Stripe receiver's limit (repeatable)"
    )
    options = parser.parse_args()

    try:
        secret = options.secret_file.read_bytes().strip()
        if not options.stripe:
            secret = base64.b64decode(secret.removeprefix(b"whsec_"), validate=True)
        elif not secret.startswith(b"whsec_"):
            parser.error("Stripe's signing secret must begin with whsec_")
    except (OSError, ValueError) as error:
        parser.error(f"cannot read {options.secret_file}: {error}")
    if len(secret) < SECRET_BYTES_MIN:
        parser.error(f"the secret must have at least {SECRET_BYTES_MIN} bytes, but has {len(secret)}")

    with Receiver(options.port, options.limit, secret, options.token_file) as receiver:
        receiver.attributes = options.per or ATTRIBUTES
        if options.stripe:
            receiver.stripe = StripeEvents(options.stripe, options.limit, receiver.attributes, options.token_file)
            receiver.stripe.other_limits = options.other_limit or ()

        print(f"listening on 127.0.0.1:{receiver.server_port}", flush=True)
        receiver.serve_forever()


if __name__ == "__main__":
    main()
