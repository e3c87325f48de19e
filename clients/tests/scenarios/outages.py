"""No server answers. These scenarios have short timeouts, so they wait for a decision where they need one."""

import json
import re
import resource
import select
import socket
import time
from collections import Counter

from caller import FOREVER, PATIENCE, equal, together, until
from proxy import (
    ANSWER,
    CHECK,
    HELLO,
    NO_QUORUM,
    RELEASE,
    REPORT,
    SESSION,
    Proxy,
    error,
    ops,
)
from stage import POLICY, THREADED, Port, Server, Skipped, new_user, scenario

TIMEOUT_MS = 1500
WAITING_MAX = 10_000


def keeps_its_speed(ask):
    """Twenty requests must take less than half as long as if each waited for its timeout."""
    began = time.monotonic()
    for _ in range(20):
        ask()
    took = time.monotonic() - began
    assert took < 10 * TIMEOUT_MS / 1000, f"20 requests took {took:.1f} s while Tollkeeper was down"


@scenario()
def requests_pass_if_all_are_down_from_the_start(stage):
    server = Server(stage)
    app = stage.app(Port(), Port(), server, api="strict", timeout_ms=TIMEOUT_MS)
    equal(app.ask("GET /many", new_user()).passed(None).body, b"ok")
    app.until_warned("pass|allow")
    keeps_its_speed(lambda: app.ask("GET /many", new_user()).passed(None))
    equal(app.call("check", "/many", new_user()), {"error": "unavailable"})
    server.start()
    app.until_decided()
    # Now the policy is known, and it says to deny.
    server.kill()
    app.ask("GET /many", new_user()).denied(498)
    keeps_its_speed(lambda: app.ask("GET /many", new_user()).denied(498))
    server.start()
    app.until_decided()


@scenario()
def requests_get_503_if_all_are_down_from_the_start_and_the_setting_denies(stage):
    server = Server(stage)
    app = stage.app(server, when_unavailable="deny", timeout_ms=TIMEOUT_MS)
    app.ask("GET /many", new_user()).refused(503)
    app.until_warned("den[yi]|refus|reject|not pass")
    keeps_its_speed(lambda: app.ask("GET /many", new_user()).refused(503))
    server.start()
    app.until_decided()
    # Now the policy is known, and it says to allow.
    server.kill()
    app.ask("GET /many", new_user()).passed(None)
    keeps_its_speed(lambda: app.ask("GET /job", new_user()).passed(None))


@scenario()
def a_node_that_accepts_and_never_answers_hangs_nothing(stage):
    silent = Port()
    silent.socket.listen(128)
    app = stage.app(silent, timeout_ms=TIMEOUT_MS)
    together(50, lambda _: app.ask("GET /many", new_user()).passed(None))
    keeps_its_speed(lambda: app.ask("GET /many", new_user()).passed(None))
    app.until_warned()


@scenario(client_only=True)
def a_node_that_falls_silent_is_down_after_two_seconds_and_only_probed(stage):
    proxy = Proxy(stage.server())
    app = stage.app(proxy, api="strict", timeout_ms=None)
    app.until_decided()
    # Everything is answered but checks and sessions.
    proxy.on_answer = lambda frame: b"" if {ANSWER | CHECK, ANSWER | SESSION} & set(ops(frame)) else frame
    began = time.monotonic()
    app.ask("GET /many", new_user()).denied(498)
    waited = time.monotonic() - began
    assert waited > 1.9, f"the request waited only {waited:.2f} s"
    checks, sessions = proxy.sent[CHECK], proxy.sent[SESSION]
    keeps_its_speed(lambda: app.ask("GET /many", new_user()).denied(498))
    until("the client tries by itself", lambda: proxy.sent[SESSION] > sessions)
    equal(proxy.sent[CHECK], checks, "checks that were sent")
    proxy.on_answer = lambda frame: frame
    app.until_decided()
    return f"the first request waited {waited:.2f} s"


@scenario(client_only=True)
def a_node_without_a_quorum_or_local_fallback_is_only_probed(stage):
    """Its answers would take long, and count nothing."""
    proxy = Proxy(stage.server())
    proxy.on_answer = lambda frame: frame[:24] + bytes(8) + frame[32:] if ops(frame) == [ANSWER | HELLO] else frame
    app = stage.app(proxy, timeout_ms=TIMEOUT_MS)
    app.until_decided()
    proxy.on_request = lambda frame: {CHECK, SESSION} & set(ops(frame)) and error(frame, NO_QUORUM)

    def is_not_asked():
        checks = proxy.sent[CHECK]
        for _ in range(5):
            app.ask("GET /many", new_user()).passed(None)
        return proxy.sent[CHECK] == checks

    until("the client sends no checks", is_not_asked)
    keeps_its_speed(lambda: app.ask("GET /many", new_user()).passed(None))
    proxy.on_request = lambda frame: None
    app.until_decided()


@scenario(client_only=True)
def at_most_ten_thousand_calls_wait(stage):
    if stage.framework in THREADED:
        raise Skipped("the application has a thread for each request")
    _, files = resource.getrlimit(resource.RLIMIT_NOFILE)
    if files < WAITING_MAX + 500:
        raise Skipped(f"a process may open only {files} files")
    resource.setrlimit(resource.RLIMIT_NOFILE, (files, files))
    server = stage.server()
    proxy = Proxy(server)
    app, user = stage.app(proxy, api="strict", timeout_ms=FOREVER), new_user()
    app.until_decided()
    proxy.flowing.clear()
    request = f"GET /many HTTP/1.1\r\nHost: 127.0.0.1\r\nX-Attributes: {json.dumps(user)}\r\n\r\n".encode()
    callers, answered = [], select.epoll()
    for number in range(WAITING_MAX + 20):
        callers.append(socket.create_connection(("127.0.0.1", app.port), 2 * PATIENCE))
        callers[-1].sendall(request)
        answered.register(callers[-1], select.EPOLLIN)
        if number % 100 == 0:
            # This waits until the application has accepted the callers so far.
            app.ask("GET /many", headers={"X-Attributes": "{"})
    until("twenty callers have an answer", lambda: len(answered.poll(0)) >= 20)
    proxy.flowing.set()
    equal(Counter(caller.recv(4096).split()[1] for caller in callers), {b"200": WAITING_MAX, b"498": 20})
    equal(server.used("many", user, "strict"), WAITING_MAX)


@scenario(client_only=True)
def the_log_has_few_lines_with_a_count_and_a_last_one(stage):
    server = Server(stage)
    # A client may log from the moment that its application starts.
    began = time.monotonic()
    app = stage.app(server, timeout_ms=TIMEOUT_MS)
    for _ in range(100):
        app.ask("GET /many", new_user()).passed(None)
    app.until_warned()
    first = len(app.warnings())

    def reminded():
        app.ask("GET /many", new_user()).passed(None)
        return [line for line in app.warnings()[first:] if re.search(r"(?<![\d.:])\d{2,4}(?!\.?[\d:])", line)]

    until("a later line has a count", reminded)
    # There may be a line that Tollkeeper is down, beside those about requests.
    assert len(app.warnings()) <= 2 * (1 + (time.monotonic() - began) // 10), "the log has too many lines"
    before = len(app.warnings())
    server.start()
    app.until_decided()
    until("a line says that decisions are back", lambda: len(app.warnings()) > before)


@scenario(client_only=True)
def a_permit_or_report_that_cannot_be_sent_is_logged(stage):
    proxy = Proxy(stage.server())
    proxy.on_request = lambda frame: {RELEASE, REPORT} & set(ops(frame)) and error(frame, NO_QUORUM)
    app = stage.app(proxy, timeout_ms=TIMEOUT_MS)
    until("a request gets a permit", lambda: "x-remaining" in app.ask("GET /job", new_user()).headers)
    app.until_warned("permit|release")
    app.until_warned("report")


@scenario(client_only=True)
def a_new_policy_changes_what_happens_in_an_outage(stage):
    server = stage.server()
    app = stage.app(server, api="strict", timeout_ms=TIMEOUT_MS)
    app.until_decided()
    server.reload(POLICY.replace('when_unavailable = "deny", status = 498', "status = 498"))
    for _ in range(10):
        app.until_decided()
    server.kill()
    app.ask("GET /many", new_user()).passed(None)
