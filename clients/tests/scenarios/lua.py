"""The request ids of the Lua client, which tries each node only once, and requests that HAProxy aborts."""

import threading
import time

from caller import Caller, equal, until
from proxy import (
    CHECK,
    NO_QUORUM,
    REPORT,
    SESSION,
    UNKNOWN_OUTCOME,
    Cut,
    Proxy,
    error,
    op,
)
from stage import Stage, new_user, scenario

from scenarios.cluster import TIMEOUT_MS, gets_exactly_its_quota, used
from scenarios.leader import led_by_the_last, load
from scenarios.retries import in_use, three_ways

LUA = ("lua",)
# How many sequences of a session the server remembers.
WINDOW = 1024
SESSION_OF_CHECK = slice(41, 49)
PACED_POLICY = """schema = 1
[api.shop.limit]
slot = { per = ["user"], concurrent = 4, lease = "1hour" }
pace = { per = ["user"], bucket = "30/minute burst 1", delay = "1minute" }
"""


@scenario(languages=LUA)
def a_check_or_report_whose_answer_is_lost_is_counted_once(stage: Stage) -> None:
    server, proxies, app = three_ways(stage, prefer_leader=0)
    for request, limit in ((CHECK, "three"), (REPORT, "login")):
        for how in (None, lambda frame: error(frame, UNKNOWN_OUTCOME)):
            user, lost = new_user(), in_use(app, proxies).spoil_next(request, how)
            assert app.ask(f"GET /{limit}", user).from_app and lost.is_set()
            equal(server.used(limit, user), 1)
    equal(sum(proxy.sent[SESSION] for proxy in proxies), 1)
    equal(app.warnings(), [])


@scenario(languages=LUA)
def a_check_in_doubt_gets_no_new_id(stage: Stage) -> None:
    server, proxies, app = three_ways(stage, prefer_leader=0)
    user, lost = new_user(), in_use(app, proxies).spoil_next(CHECK)
    forgotten = threading.Event()

    def forget(frame: bytearray) -> None:
        if op(frame) == CHECK and lost.is_set() and not forgotten.is_set():
            frame[SESSION_OF_CHECK] = b"stranger"
            forgotten.set()

    for proxy in proxies:
        proxy.on_request = forget
    app.ask("GET /three", user)
    assert forgotten.is_set()
    equal(server.used("three", user), 1)


@scenario(languages=LUA)
def a_last_try_keeps_the_id(stage: Stage) -> None:
    _, proxies, app = three_ways(stage)
    for proxy in proxies:
        proxy.spoil_next(CHECK, lambda frame: error(frame, UNKNOWN_OUTCOME))
    app.ask("GET /hundred", new_user()).passed(99)


@scenario(languages=LUA)
def a_slow_check_outlasts_the_window(stage: Stage) -> None:
    _, proxies, app = three_ways(stage, prefer_leader=0)
    overtaken = threading.Event()

    def lose_later(_: bytearray) -> None:
        overtaken.wait()
        raise Cut

    held = proxies[0].spoil_next(CHECK, lose_later)
    with app.begin("GET /three", new_user()) as slow, Caller(app.port) as quick:
        until("the answer is held", held.is_set)
        user = new_user()
        for number in range(WINDOW + 1):
            quick.ask("GET /many", user).passed(99_999 - number)
        overtaken.set()
        slow.answer().passed(2)


@scenario(languages=LUA)
def a_session_that_the_server_has_lost_is_replaced(stage: Stage) -> None:
    server, proxies, app = three_ways(stage)
    first, user = proxies[0], new_user()

    def forget(frame: bytearray) -> None:
        if op(frame) == CHECK and first.sent[SESSION] == 1:
            frame[SESSION_OF_CHECK] = b"stranger"

    first.on_request = forget
    app.ask("GET /three", user).passed(2)
    equal(first.sent[SESSION], 2)
    server.kill()
    server.start()
    app.ask("GET /three", user).passed(2)


@scenario(languages=LUA)
def one_node_needs_no_session(stage: Stage) -> None:
    proxy = Proxy(stage.server())
    stage.app(proxy).until_decided()
    equal(proxy.sent[SESSION], 0)


@scenario(languages=LUA)
def a_start_without_a_majority_gets_local_answers(stage: Stage) -> None:
    nodes = stage.cluster()
    for node in nodes[:2]:
        node.kill()
    gets_exactly_its_quota(stage.app(*nodes, timeout_ms=TIMEOUT_MS), new_user())


@scenario(languages=LUA)
def a_node_that_is_slow_to_open_a_session_gets_the_last_try(stage: Stage) -> None:
    server = stage.server()
    slow, refusing = Proxy(server), Proxy(server)
    slow.on_request = lambda frame: op(frame) == SESSION and frame.clear()
    refusing.on_request = lambda frame: op(frame) == SESSION and error(frame, NO_QUORUM)
    stage.app(slow, refusing, timeout_ms=TIMEOUT_MS).ask("GET /three", new_user()).passed(2)
    equal((slow.sent[CHECK], refusing.sent[CHECK]), (1, 0))


@scenario(languages=LUA)
def the_leader_is_killed_under_load_between_a_charge_and_its_answer(stage: Stage) -> None:
    *followers, leader = led_by_the_last(stage, flags=())
    proxy = Proxy(leader)
    app, user = stage.app(proxy, *followers, api="strict", prefer_leader=0), new_user()

    def kill(_: bytearray) -> None:
        leader.kill()
        raise Cut

    with load(app, user) as waits:
        until("the load runs", lambda: waits)
        until("the answer is lost", proxy.spoil_next(CHECK, kill).is_set)
    equal(used(followers[0], user, "strict"), len(waits))
    equal(app.warnings(), [])


@scenario(languages=LUA, without=("nginx",))
def an_action_that_is_aborted_during_its_delay_releases_its_permit(stage: Stage) -> None:
    server = stage.server(PACED_POLICY)
    app, user = stage.app(server), new_user()
    # The second request is delayed. Both keep their permits.
    for _ in range(2):
        equal(app.ask("GET /action", user).status, 200)
    with app.begin("GET /action", user):
        server.until_used(3, "slot", user)
        # This gives the client time to read its decision.
        time.sleep(0.5)
    server.until_used(2, "slot", user)
    time.sleep(0.5)
    equal(server.used("slot", user), 2)
