"""Concurrency limits with `delay`. A scenario takes all permits over HTTP, and releases them when it chooses."""

import contextlib
import signal
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from caller import FOREVER, PATIENCE, Caller, Response, equal, until
from proxy import (
    ANSWER,
    CHECK,
    LAST_TRY,
    MAY_FORGET_ID,
    RESUMED,
    UNSUPPORTED_FLAG,
    WAIT,
    Cut,
    HeldRequest,
    Proxy,
    error,
    failed_open,
    frame_flags,
    op,
    ready,
    request_id,
)
from stage import THREADED, WITH_LUA, App, Server, Stage, new_user, scenario

from scenarios.cluster import leads, used
from scenarios.leader import STEADY, proxies_for_a_move, until_at_the_leader

PERMITS = 4
# The quota of the limit `many`.
QUOTA = 100
# A request to /slot needs a permit and is charged to `many`. A request to /hold needs only the permit.
POLICY = """schema = 1
[api.shop.limit]
slot  = { on = ["/slot", "/hold", "/both"], per = ["user"], concurrent = 4, lease = "1hour", delay = "10minutes" }
short = { on = "/short", per = ["user"], concurrent = 1, lease = "1hour", delay = "700ms" }
many  = { on = ["/many", "/slot", "/short"], per = ["user"], bucket = "1/day burst 100" }
once  = { on = ["/once", "/both"], per = ["user"], bucket = "1/week burst 1" }
seen  = { on = ["/seen", "/slot"], per = ["user"], bucket = "1/day burst 100", charge = "reported" }

[api.shop.headers]
always.X-Static    = "yes"
always.X-Limit     = "{binding.name}"
always.X-Remaining = "{binding.remaining}"
always.X-Many      = "{many.remaining}"
"""
SHORT_DELAY_SECONDS = 0.7
# The timeout of a scenario in which a resumed check gets no decision.
SHORT_TIMEOUT_MS = 4000
# The offset of `timeout` in a WAIT.
WAIT_TIMEOUT = slice(24, 32)

User = dict[str, str]


def take_permits(server: Server, user: User, path: str = "/hold", count: int = PERMITS) -> list[str]:
    check = {"api": "shop", "method": "GET", "path": path, "attributes": user}
    return [until("a permit is granted", lambda: server.post("/v1/check", check)["permit"]) for _ in range(count)]


def release(server: Server, *permits: str) -> None:
    def send(permit: str) -> None:
        until("a permit is released", lambda: server.post("/v1/release", {"permit": permit}), despite=AssertionError)

    for permit in permits:
        send(permit)


def waiters(*nodes: Server) -> int:
    return int(sum(node.metric("tollkeeper_permit_waiters") for node in nodes))


def until_waiting(count: int, *nodes: Server) -> None:
    until(f"{count} checks wait", lambda: waiters(*nodes) == count)


def queue_up(stack: contextlib.ExitStack, app: App, user: User, count: int, *nodes: Server) -> list[Caller]:
    """Makes callers wait, one after the other. Each will keep its permit until `stack` closes."""
    callers = []
    for number in range(count):
        callers.append(stack.enter_context(app.begin("GET /slot", user, stream_ms=FOREVER)))
        until_waiting(number + 1, *nodes)
    return callers


def until_wait_is_sent(*proxies: Proxy) -> Proxy:
    """Returns the proxy that has carried a WAIT, which proves that the client has its provisional denial."""
    found: Proxy = until("the client sends WAIT", lambda: next((each for each in proxies if each.sent[WAIT]), None))
    return found


def assert_served(response: Response, turn: int) -> None:
    """Asserts that a decision allowed the request, and was the user's charge number `turn`."""
    response.has(200, {"X-App": "1", "X-Many": str(QUOTA - turn)})


def assert_denied(response: Response, limit: str = "slot") -> None:
    response.denied().has(429, {"X-Limit": limit, "X-Remaining": "0"})


def is_resumed(frame: bytearray) -> bool:
    return bool(op(frame) == CHECK and frame_flags(frame) & RESUMED)


@scenario(languages=WITH_LUA)
def waiters_are_served_in_order_and_charged_once(stage: Stage) -> None:
    server = stage.server(POLICY)
    app, user = stage.app(server), new_user()
    permits = take_permits(server, user)
    with contextlib.ExitStack() as stack:
        callers = queue_up(stack, app, user, PERMITS, server)
        equal(server.used("many", user), 0)
        for turn, (permit, caller) in enumerate(zip(permits, callers), 1):
            release(server, permit)
            assert_served(caller.head(), turn)
    equal(waiters(server), 0)
    equal(server.used("many", user), PERMITS)
    equal(app.warnings(), [])


@scenario(languages=WITH_LUA)
def a_request_is_denied_when_the_delay_ends(stage: Stage) -> None:
    server = stage.server(POLICY)
    app, user = stage.app(server), new_user()
    take_permits(server, user, "/short", 1)
    began = time.monotonic()
    assert_denied(app.ask("GET /short", user), "short")
    assert time.monotonic() - began >= SHORT_DELAY_SECONDS
    equal((waiters(server), server.used("many", user)), (0, 1))
    equal(app.warnings(), [])


@scenario(client_only=True, languages=WITH_LUA)
def the_wait_does_not_count_against_the_timeout(stage: Stage) -> None:
    server = stage.server(POLICY)
    proxy = Proxy(server)
    app = stage.app(proxy, timeout_ms=1000)

    def waits_without_polling() -> bool:
        app.until_decided()
        user, before = new_user(), proxy.sent[CHECK]
        permits = take_permits(server, user)
        with app.begin("GET /slot", user) as caller:
            time.sleep(2.5)
            has_waited = waiters(server) == 1
            release(server, *permits)
            response = caller.answer()
        return has_waited and response.from_app and "x-many" in response.headers and proxy.sent[CHECK] == before + 2

    # On a slow machine, an attempt may time out. Then this tries again.
    until("a request has waited for longer than the timeout, with two checks", waits_without_polling)


@scenario(client_only=True, languages=WITH_LUA)
def a_request_that_another_limit_denies_does_not_wait(stage: Stage) -> None:
    server = stage.server(POLICY)
    proxy = Proxy(server)
    app, user = stage.app(proxy), new_user()
    app.ask("GET /once", user).passed(0)
    take_permits(server, user)
    app.ask("GET /both", user).denied()
    equal((waiters(server), proxy.sent[WAIT]), (0, 0))


# A servlet container does not tell a filter that the caller has left.
@scenario(without=("spring-mvc",))
def a_caller_who_leaves_is_removed_from_the_queue_and_not_served(stage: Stage) -> None:
    server = stage.server(POLICY)
    proxy = Proxy(server)
    app, user = stage.app(proxy), new_user()
    permits = take_permits(server, user)
    # The server would also remove a silent waiter, but only after a timeout.
    farewells: list[bool] = []
    proxy.on_request = lambda frame: farewells.append(op(frame) == WAIT and not any(frame[WAIT_TIMEOUT]))
    for line, body in (("GET /slot", None), ("POST /slot", "x" * 100)):
        farewells.clear()
        with app.begin(line, user, body=body):
            until_waiting(1, server)
        until("the client sends WAIT with timeout 0", lambda: any(farewells))
        until_waiting(0, server)
    release(server, *permits)
    # Each request that reaches the application is reported.
    assert_served(app.ask("GET /slot", user), 1)
    server.until_used(1, "seen", user)
    server.until_used(0, "slot", user)
    equal((server.used("many", user), server.used("seen", user)), (1, 1))


@scenario(without=("spring-mvc",))
def a_permit_that_arrives_after_its_caller_has_left_is_released(stage: Stage) -> None:
    server = stage.server(POLICY)
    proxy = Proxy(server)
    app, user = stage.app(proxy), new_user()
    permits = take_permits(server, user)
    proxy.on_request = lambda frame: is_resumed(frame) and proxy.flowing.clear()
    with app.begin("GET /slot", user, stream_ms=FOREVER):
        until_waiting(1, server)
        release(server, *permits)
        server.until_used(1, "many", user)
    # This gives the application time to notice. The outcome must be the same if it has not.
    time.sleep(0.3)
    proxy.flowing.set()
    server.until_used(0, "slot", user)


@scenario(client_only=True)
def a_call_waits_only_if_it_is_a_check_that_can_wait(stage: Stage) -> None:
    server = stage.server(POLICY)
    proxy = Proxy(server)
    app, user = stage.app(proxy), new_user()
    permits = take_permits(server, user)
    for name, can_wait in (("check", False), ("peek", False), ("peek", True)):
        answer = app.call(name, "/slot", user, can_wait=can_wait)
        equal((answer["allowed"], answer["binding"]), (False, "slot"), (name, can_wait))
    equal(proxy.sent[WAIT], 0)
    with ThreadPoolExecutor(1) as pool:
        call = pool.submit(app.call, "check", "/slot", user, can_wait=True)
        until_waiting(1, server)
        release(server, permits[0])
        answer = call.result()
    equal((answer["allowed"], answer["delay_ms"], answer["remaining"]["many"]), (True, 0, QUOTA - 1))


@scenario(client_only=True, languages=WITH_LUA)
def a_waiter_whose_response_is_lost_takes_one_permit_and_is_charged_once(stage: Stage) -> None:
    server = stage.server(POLICY)
    # The Lua client tries each address only once.
    proxies = [Proxy(server) for _ in range(3)]
    app = stage.app(*proxies, prefer_leader=0)
    for request in (CHECK, WAIT):
        user = new_user()
        permits = take_permits(server, user)
        for proxy in proxies:
            proxy.sent.clear()
        with app.begin("GET /slot", user, stream_ms=FOREVER) as caller:
            lost = until_wait_is_sent(*proxies).spoil_next(request)
            release(server, *permits)
            assert_served(caller.head(), 1)
            assert lost.is_set()
            equal((server.used("slot", user), server.used("many", user)), (1, 1))


@scenario(client_only=True, languages=WITH_LUA)
def a_waiter_keeps_its_request_id_after_an_unknown_outcome(stage: Stage) -> None:
    server = stage.server(POLICY)
    # The Lua client tries each address only once.
    proxies = [Proxy(server) for _ in range(3)]
    app = stage.app(*proxies, prefer_leader=0)

    def lose_response(lost: int) -> None:
        """Loses the response to the attempt at index `lost`. The next two attempts get provisional denials."""
        user, denied = new_user(), lost + 3
        attempts: list[bytearray] = []
        waits_after: list[int] = []

        def handle_request(frame: bytearray) -> Any:
            if op(frame) == CHECK:
                attempts.append(frame)
            elif op(frame) == WAIT and any(frame[WAIT_TIMEOUT]):
                waits_after.append(len(attempts))
                return ready(frame) if len(attempts) < denied else None
            return None

        def handle_response(frame: bytearray) -> bytearray:
            if op(frame) == ANSWER | CHECK and len(attempts) == lost + 1:
                raise Cut
            return frame

        permits = take_permits(server, user)
        for proxy in proxies:
            proxy.on_request, proxy.on_answer = handle_request, handle_response
        with app.begin("GET /slot", user, stream_ms=FOREVER) as caller:
            until("the check waits after its retries", lambda: denied in waits_after)
            release(server, *permits)
            assert_served(caller.head(), 1)
            equal((server.used("slot", user), server.used("many", user)), (1, 1))

        ids = [request_id(attempt) for attempt in attempts]
        assert len(ids) > denied and ids[lost] and ids[lost] not in ids[:lost], ids
        equal(set(ids[lost:]), {ids[lost]}, "request ids since the lost response")
        assert not any(frame_flags(attempt) & MAY_FORGET_ID for attempt in attempts[lost + 1 :])

    # The first attempt, and then a resumed attempt.
    lose_response(0)
    lose_response(1)


@scenario(client_only=True)
def a_waiter_resumes_if_its_slow_attempt_wins_the_permit(stage: Stage) -> None:
    server = stage.server(POLICY)
    slow, other = Proxy(server), Proxy(server)
    app, user = stage.app(slow, other, prefer_leader=0, timeout_ms=SHORT_TIMEOUT_MS), new_user()
    permits = take_permits(server, user)
    held = HeldRequest(slow, CHECK, "nobody")

    def leave_queue(frame: bytearray) -> None:
        if op(frame) == WAIT:
            frame[WAIT_TIMEOUT] = bytes(8)

    def never_ready(frame: bytearray) -> bytearray:
        if op(frame) == ANSWER | WAIT:
            time.sleep(0.05)
            frame[-1] = 0
        return frame

    # As in a cluster, the slow attempt does not queue behind its retry, and the retry's node sees no free permit.
    other.on_request, other.on_answer = leave_queue, never_ready
    with app.begin("GET /slot", user, stream_ms=FOREVER) as caller:
        until_wait_is_sent(other)
        until_waiting(0, server)
        release(server, permits[0])
        held.deliver()
        assert_served(caller.head(), 1)
        equal((server.used("slot", user), server.used("many", user)), (PERMITS, 1))


@scenario(client_only=True, languages=WITH_LUA)
def a_waiter_is_denied_if_the_server_stops(stage: Stage) -> None:
    server = stage.server(POLICY)
    proxy = Proxy(server)
    app = stage.app(proxy, timeout_ms=SHORT_TIMEOUT_MS)
    for ending in (signal.SIGTERM, signal.SIGKILL):
        app.until_decided()
        user = new_user()
        take_permits(server, user)
        proxy.sent.clear()
        with app.begin("GET /slot", user) as caller:
            until_wait_is_sent(proxy)
            server.child.send_signal(ending)
            assert_denied(caller.answer())
        server.child.wait()
        server.start()


@scenario(client_only=True, languages=WITH_LUA)
def a_waiter_is_denied_if_its_resumed_check_gets_no_decision(stage: Stage) -> None:
    server = stage.server(POLICY)
    proxy = Proxy(server)
    app = stage.app(proxy, timeout_ms=SHORT_TIMEOUT_MS)
    resumed_flags = []

    def replace_decisions(how: Callable[[bytearray], Any]) -> None:
        def handle_request(frame: bytearray) -> Any:
            if not is_resumed(frame):
                return None
            resumed_flags.append(frame_flags(frame))
            return how(frame)

        proxy.on_request = handle_request

    # The server fails open, or returns an error that a retry would not fix.
    for how in (failed_open, lambda frame: error(frame, UNSUPPORTED_FLAG)):
        app.until_decided()
        user = new_user()
        permits = take_permits(server, user)
        replace_decisions(how)
        proxy.sent.clear()
        with app.begin("GET /slot", user) as caller:
            until_wait_is_sent(proxy)
            release(server, *permits)
            assert_denied(caller.answer())
    assert resumed_flags and not any(each & LAST_TRY for each in resumed_flags), resumed_flags


def leader_first(stage: Stage) -> list[Server]:
    nodes = stage.cluster(more_flags=STEADY, policy=POLICY)
    leader = until("a node leads", lambda: next(filter(leads, nodes), None))
    return [leader, *(node for node in nodes if node is not leader)]


def assert_all_served(callers: list[Caller]) -> None:
    """The order may change when waiters move to another node."""
    for caller in callers:
        response = caller.head()
        assert response.from_app and "x-many" in response.headers, response


def assert_one_permit_and_charge_each(node: Server, user: User, callers: list[Caller]) -> None:
    equal(used(node, user, "shop"), len(callers), "charges")
    equal(used(node, user, "shop", "/hold"), len(callers), "permits")


@scenario(client_only=True, languages=WITH_LUA)
def waiters_follow_the_client_to_the_leader(stage: Stage) -> None:
    leader, follower, _ = nodes = leader_first(stage)
    old, proxy = proxies_for_a_move(follower, leader)
    app, user = stage.app(old, proxy, timeout_ms=SHORT_TIMEOUT_MS), new_user()
    permits = take_permits(leader, user)
    with contextlib.ExitStack() as stack:
        callers = queue_up(stack, app, user, 2, follower)
        until_at_the_leader(nodes, lambda: app.ask("GET /many", new_user()))
        until_waiting(len(callers), leader)
        until_waiting(0, follower)
        before = proxy.sent[CHECK]
        time.sleep(1)
        assert proxy.sent[CHECK] - before <= len(callers), "the waiters poll"
        release(leader, *permits)
        assert_all_served(callers)
        assert_one_permit_and_charge_each(leader, user, callers)


@scenario(client_only=True, languages=WITH_LUA)
def waiters_move_when_their_node_is_killed(stage: Stage) -> None:
    victim, *others = nodes = leader_first(stage)
    app, user = stage.app(*nodes, prefer_leader=0), new_user()
    permits = take_permits(victim, user)
    with contextlib.ExitStack() as stack:
        callers = queue_up(stack, app, user, PERMITS - 1, victim)
        victim.kill()
        until_waiting(len(callers), *others)
        release(others[0], *permits)
        assert_all_served(callers)
        assert_one_permit_and_charge_each(others[0], user, callers)


@scenario(client_only=True, languages=WITH_LUA)
def waiters_move_when_their_node_freezes_and_keep_their_permits_when_it_resumes(stage: Stage) -> None:
    victim, *others = leader_first(stage)
    proxy = Proxy(victim)
    app, user = stage.app(proxy, *others, prefer_leader=0, timeout_ms=15_000), new_user()
    permits = take_permits(victim, user)

    def freeze(frame: bytearray) -> None:
        """Leaves the first waiter's resumed check unread in the node's socket."""
        if is_resumed(frame):
            proxy.on_request = lambda frame: None
            victim.child.send_signal(signal.SIGSTOP)

    with contextlib.ExitStack() as stack:
        # One permit stays free, so that the unread check could be allowed a second time.
        callers = queue_up(stack, app, user, PERMITS - 1, victim)
        proxy.on_request = freeze
        release(others[0], permits[0])
        until_waiting(len(callers) - 1, *others)
        release(others[0], *permits[1:])
        assert_all_served(callers)

        victim.child.send_signal(signal.SIGCONT)
        until("the node has caught up", lambda: used(victim, user, "shop") >= len(callers), despite=AssertionError)
        until_waiting(0, victim)
        # This gives the client time to mishandle a late response.
        time.sleep(1)
        assert_one_permit_and_charge_each(others[0], user, callers)


@scenario(client_only=True, without=THREADED)
def more_waiters_than_requests_in_flight_do_not_block_the_connection(stage: Stage) -> None:
    # A node parks one request for every four connections that it accepts.
    server = stage.server(POLICY, ("--max-connections", 2048))
    proxy = Proxy(server)
    app, worker = stage.app(proxy, timeout_ms=8 * PATIENCE * 1000), new_user()
    users, each = [new_user() for _ in range(10)], 30
    permits = [permit for user in users for permit in take_permits(server, user)]
    # No WAIT gets a response, so none makes room for another request.
    proxy.on_answer = lambda frame: b"" if op(frame) == ANSWER | WAIT else frame
    with contextlib.ExitStack() as stack:
        working = stack.enter_context(app.begin("GET /slot", worker, stream_ms=FOREVER))
        assert_served(working.head(), 1)
        callers = []
        for user in users:
            callers.extend(stack.enter_context(app.begin("GET /slot", user)) for _ in range(each))
            until(f"{len(callers)} WAITs are in flight", lambda: proxy.sent[WAIT] >= len(callers))
        working.leave()
        server.until_used(0, "slot", worker)
        assert_served(app.ask("GET /many", worker), 2)
        equal(len(proxy.checking), 1, "connections with checks")

        # All waiters resume on a new connection.
        proxy.spoil_next(CHECK)
        assert_served(app.ask("GET /many", worker), 3)
        release(server, *permits)
        assert_all_served(callers)
    equal([server.used("many", user) for user in users], [each] * len(users))
