"""Settlements that outlast an outage, and meters that a reservation does not have."""

import time

from caller import equal, until
from proxy import (
    ANSWER,
    CANCEL,
    NO_QUORUM,
    SETTLE,
    UNKNOWN_OUTCOME,
    Cut,
    Proxy,
    error,
    op,
)
from stage import new_user, scenario

TIMEOUT_MS = 1000


def behind_proxy(stage):
    server = stage.server()
    proxy = Proxy(server)
    return server, proxy, stage.app(proxy, timeout_ms=TIMEOUT_MS)


def fail_to_end(app, proxy, request_op, **more):
    """Reserves 400 tokens, and returns the user once the outage has lasted for several timeouts."""

    def attempt():
        user, before = new_user(), proxy.sent[request_op]
        equal(app.call("reserve", "/tokens", user, costs={"tokens": 400}, **more), {"error": "unavailable"})
        return proxy.sent[request_op] > before and user

    user = until("a reservation is made", attempt)
    app.until_warned("keeps trying")
    time.sleep(2 * TIMEOUT_MS / 1000)
    return user


@scenario(client_only=True)
def a_settlement_outlasts_an_outage(stage):
    server, proxy, app = behind_proxy(stage)

    def cut(_):
        if proxy.sent[SETTLE]:
            raise Cut

    proxy.on_request = cut
    user = fail_to_end(app, proxy, SETTLE, settle={"tokens": 150})
    equal(server.used("tokens", user), 400)
    proxy.on_request = lambda _: None
    server.until_used(150, "tokens", user)


@scenario(client_only=True)
def a_cancellation_outlasts_a_lost_quorum(stage):
    server, proxy, app = behind_proxy(stage)
    proxy.on_request = lambda frame: op(frame) == CANCEL and error(frame, NO_QUORUM)
    user = fail_to_end(app, proxy, CANCEL)
    proxy.on_request = lambda _: None
    server.until_used(0, "tokens", user)


@scenario(client_only=True)
def a_settlement_whose_answers_are_lost_is_charged_once(stage):
    server, proxy, app = behind_proxy(stage)
    proxy.on_answer = lambda frame: error(frame, UNKNOWN_OUTCOME) if op(frame) == ANSWER | SETTLE else frame
    user = fail_to_end(app, proxy, SETTLE, settle={"tokens": 450})
    proxy.on_answer = lambda frame: frame
    app.until_warned("stopped sending `settle [0-9a-f]{32} --cost tokens=450`, which may have counted.*an earlier try")
    equal(server.used("tokens", user), 450)


@scenario(client_only=True)
def an_unknown_meter_is_logged_once(stage):
    server, app = stage.usual()
    user = new_user()
    for _ in range(2):
        reserved = {"costs": {"tokens": 400, "in_costs": 1}, "at_least": {"in_minimums": 1}}
        assert app.call("reserve", "/tokens", user, **reserved, settle={"tokens": 5, "in_settle": 0})["allowed"]
    equal(server.used("tokens", user), 10)
    for meter in ("in_costs", "in_minimums", "in_settle"):
        equal(len(app.until_warned(meter)), 1, meter)

    # Rust sends the meter, and the server refuses it.
    if app.call("reserve", "/tokens", user, prolong={"in_prolong": 1}) != {"error": "refused"}:
        app.until_warned("in_prolong")

    app.call("reserve", "/tokens", user, settle={f"meter{number}": 1 for number in range(100)})
    app.until_warned("further unknown meters")
    equal(len(app.warnings("is not charged")), 64)
