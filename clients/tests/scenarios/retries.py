"""Answers that are lost, late or errors, and nodes that stop answering."""

import struct
import time

from caller import FOREVER, equal, together, until
from proxy import (
    ANSWER,
    CHECK,
    FAILED_OPEN,
    NO_QUORUM,
    REPORT,
    RESERVE,
    SHUTTING_DOWN,
    UNKNOWN_OUTCOME,
    Proxy,
    error,
    ops,
)
from stage import Port, new_user, scenario


def behind_proxy(stage, **settings):
    server = stage.server()
    proxy = Proxy(server)
    app = stage.app(proxy, **settings)
    app.until_decided()
    return server, proxy, app


@scenario(client_only=True)
def a_lost_answer_is_counted_once(stage):
    server, proxy, app = behind_proxy(stage)
    for how in (None, lambda frame: error(frame, UNKNOWN_OUTCOME)):
        user = new_user()
        lost = proxy.spoil_next(CHECK, how)
        app.ask("GET /three", user).passed(2)
        assert lost.is_set()
        equal(server.used("three", user), 1)

    lost = proxy.spoil_next(CHECK)
    together(30, lambda _: app.ask("GET /hundred", user).has(200, {"X-Limit": "hundred"}))
    assert lost.is_set()
    equal(server.used("hundred", user), 30)

    lost = proxy.spoil_next(CHECK)
    app.ask("GET /job", user).passed(1)
    assert lost.is_set()
    server.until_used(0, "job", user)

    lost = proxy.spoil_next(RESERVE)
    answer = app.call("reserve", "/tokens", user, costs={"tokens": 400}, settle={"tokens": 100})
    assert lost.is_set() and answer.get("allowed"), answer
    server.until_used(100, "tokens", user)


@scenario(client_only=True)
def a_report_whose_answer_is_lost_is_counted_once(stage):
    server, proxy, app = behind_proxy(stage)
    user = new_user()
    # Earlier requests have reports too. Their answers come before that of this check.
    app.ask("GET /forbidden").denied(403)
    before, lost = proxy.sent[REPORT], proxy.spoil_next(REPORT)
    app.ask("POST /login", user, status=401).passed(5, 401)
    until("the report is sent again", lambda: lost.is_set() and proxy.sent[REPORT] >= before + 2)
    app.ask("POST /login", user).passed(4)
    equal(server.used("login", user), 1)


@scenario(client_only=True)
def a_late_permit_is_given_back(stage):
    server, proxy, app = behind_proxy(stage, timeout_ms=1500)

    def granted_too_late():
        app.until_decided()
        user = new_user()
        proxy.flowing.clear()
        app.ask("GET /job", user).passed(None)
        granted = server.used("job", user)
        proxy.flowing.set()
        return granted and user

    server.until_used(0, "job", until("the server grants a permit too late", granted_too_late))


@scenario(client_only=True)
def a_late_reservation_is_given_back(stage):
    server, proxy, app = behind_proxy(stage, timeout_ms=1500)

    def granted_too_late():
        user = new_user()
        until("a reservation is made", lambda: app.call("reserve", "/tokens", new_user()).get("allowed"))
        proxy.flowing.clear()
        equal(app.call("reserve", "/tokens", user, costs={"tokens": 400}), {"error": "unavailable"})
        granted = server.used("tokens", user)
        proxy.flowing.set()
        return granted and user

    server.until_used(0, "tokens", until("the server grants a reservation too late", granted_too_late))


def three_ways(stage, **settings):
    """Three proxies stand for the nodes of a cluster."""
    server = stage.server()
    proxies = [Proxy(server) for _ in range(3)]
    app = stage.app(*proxies, **settings)
    app.until_decided()
    return server, proxies, app


def in_use(app, proxies):
    """The proxy that gets the next ten checks. They must all go to one."""
    before, user = [proxy.sent[CHECK] for proxy in proxies], new_user()
    for number in range(10):
        app.ask("GET /hundred", user).passed(99 - number)
    used = [proxy for proxy, sent in zip(proxies, before) if proxy.sent[CHECK] > sent]
    equal(len(used), 1, "nodes that got checks")
    return used[0]


@scenario(client_only=True)
def a_node_that_cannot_decide_is_left(stage):
    _, proxies, app = three_ways(stage)
    for code in (NO_QUORUM, SHUTTING_DOWN):
        first = in_use(app, proxies)
        first.on_request = lambda frame, code=code: CHECK in ops(frame) and error(frame, code)
        app.ask("GET /three", new_user()).passed(2)
        assert in_use(app, proxies) is not first


@scenario(client_only=True)
def a_node_that_falls_silent_is_left_and_the_request_counted_once(stage):
    server, proxies, app = three_ways(stage, timeout_ms=15_000)
    first, user = in_use(app, proxies), new_user()
    first.flowing.clear()
    began = time.monotonic()
    app.ask("GET /job", user).passed(1)
    waited = time.monotonic() - began
    assert waited > 4, f"the client left the node after {waited:.1f} s, before a third of its timeout"
    equal(server.used("many", user), 1)
    server.until_used(0, "job", user)
    assert in_use(app, proxies) is not first


@scenario(client_only=True)
def a_late_answer_does_not_release_the_permit_of_the_second_try(stage):
    server, proxies, app = three_ways(stage, timeout_ms=15_000)
    first, user = in_use(app, proxies), new_user()
    first.flowing.clear()
    with app.begin("GET /job", user, stream_ms=FOREVER) as caller:
        caller.head().passed(1)
        first.flowing.set()
        equal(caller.response.read(10), b"." * 10)
        equal(server.used("job", user), 1)
    server.until_used(0, "job", user)


@scenario(client_only=True)
def the_first_nodes_never_answer_or_refuse(stage):
    silent, closed = Port(), Port()
    silent.socket.listen(128)
    server = stage.server()
    app, user = stage.app(silent, closed, server, timeout_ms=15_000), new_user()
    for remaining in range(99, 79, -1):
        app.ask("GET /hundred", user).passed(remaining)


@scenario(client_only=True)
def a_full_table_concerns_one_request(stage):
    _, proxy, app = behind_proxy(stage, api="strict")
    user = new_user()
    app.ask("GET /narrow", user).passed(8)
    before = proxy.sent[CHECK]
    app.ask("GET /narrow", new_user()).denied(498)
    equal(proxy.sent[CHECK], before + 1, "checks that were sent")
    app.ask("GET /narrow", user).passed(7)
    app.until_warned()


@scenario(client_only=True)
def a_server_that_fails_open_is_logged(stage):
    _, proxy, app = behind_proxy(stage)
    before = len(app.warnings())

    def fail_open(frame):
        flags = struct.unpack_from("<H", frame, 6)[0]
        return frame[:6] + struct.pack("<H", flags | FAILED_OPEN) + frame[8:] if ops(frame) == [ANSWER | CHECK] else frame

    proxy.on_answer = fail_open
    until("a request passes and is logged", lambda: app.ask("GET /many", new_user()).from_app and app.warnings()[before:])


@scenario()
def a_server_that_starts_again_is_used_at_once(stage):
    server, app = stage.usual()
    user = new_user()
    app.ask("GET /three", user).passed(2)
    server.kill()
    server.start()
    app.ask("GET /three", user).passed(2)
    server.child.terminate()
    server.child.wait()
    with app.begin("GET /three", user) as caller:
        server.start()
        caller.answer().passed(2)
    equal(server.used("three", user), 1)
