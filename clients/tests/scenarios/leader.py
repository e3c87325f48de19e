"""The preference for the leader. Each application starts at a follower."""

import contextlib
import math
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor, wait

from caller import FOREVER, PATIENCE, Caller, Response, equal, until
from proxy import ANSWER, CHECK, RELEASE, REPORT, HeldRequest, Proxy, Relay, op
from stage import WITH_LUA, App, Server, Stage, new_user, scenario

from scenarios.cluster import CALLERS, leads, used

# A client asks for the leader after this many answers from the log.
LOG_ANSWERS = 16
FAR_SECONDS = 0.1
# Five of these must fit into the 2 s of a search for the leader.
FOLLOWER_PING_SECONDS = 0.03
# A stall of the machine must not change the leader.
STEADY = ("--election-timeout", "500ms")
# This leaves time for the scenarios that run beside a load.
CALLER_PAUSE_SECONDS = 0.005
# A request that takes this long is taken to wait. On a slow machine that can hide a fault, but not invent one.
WAITING_SECONDS = 0.5
# With this timeout, a held check does not fail over, and the wait after a move does not end by itself.
LONG_TIMEOUT_MS = 8 * PATIENCE * 1000
USER = {"user": "the-one-who-returns"}


def hand_over(nodes, to):
    def has_happened():
        for node in nodes:
            if node is not to and leads(node):
                node.command("cluster", "transfer", to.number)
        return leads(to)

    until(f"{to.name} leads", has_happened, despite=AssertionError)


def led_by_the_last(stage, flags=STEADY):
    nodes = stage.cluster(more_flags=flags)
    leader = until("a node leads", lambda: next(filter(leads, nodes), None))
    return [*(node for node in nodes if node is not leader), leader]


def proxies_for_a_move(follower: Server, leader: Server) -> tuple[Proxy, Proxy]:
    """On a busy machine a proxy adds over 2 ms, so a client would keep a follower that answers its pings at once."""
    return Proxy(follower, ping_seconds=FOLLOWER_PING_SECONDS), Proxy(leader)


def checks(nodes):
    return [node.status()["checks"]["total"] for node in nodes]


def refusals(node):
    """In these scenarios, the only error is NOT_LEADER."""
    return node.metric('tollkeeper_request_errors_total{protocol="binary"}')


def check(app, user, path="/many"):
    response = app.ask(f"GET {path}", user)
    assert response.from_app and "x-remaining" in response.headers, response


def until_at_the_leader(nodes, ask):
    def gets_all():
        before = checks(nodes)
        for _ in range(LOG_ANSWERS):
            ask()
        asked = [node for node, old, new in zip(nodes, before, checks(nodes)) if new > old]
        return len(asked) == 1 and leads(asked[0])

    until("only the leader gets requests", gets_all)


@contextlib.contextmanager
def load(app, user):
    """Every request must pass with a decision. Yields the list of their waits."""
    waits = []
    done = threading.Event()

    def visit():
        with Caller(app.port) as caller:
            while not done.wait(CALLER_PAUSE_SECONDS):
                began = time.monotonic()
                check(caller, user)
                waits.append(time.monotonic() - began)

    with ThreadPoolExecutor(CALLERS) as pool:
        visits = [pool.submit(visit) for _ in range(CALLERS)]
        try:
            yield waits
        finally:
            done.set()
            for each in visits:
                each.result()


def follows_under_load(stage, change):
    """`change` changes the leader, and returns the nodes that still run."""
    nodes = led_by_the_last(stage, flags=())
    app, user = stage.app(*nodes, api="strict"), new_user()
    with load(app, user) as waits:
        until_at_the_leader(nodes, lambda: check(app, new_user()))
        nodes = change(nodes)
        until_at_the_leader(nodes, lambda: check(app, new_user()))
    equal(used(nodes[0], user, "strict"), len(waits))
    equal(app.warnings(), [])
    return f"{len(waits)} requests, each counted once; the longest wait was {max(waits) * 1000:.0f} ms"


@scenario(client_only=True, languages=WITH_LUA)
def a_hand_over_is_followed_under_load(stage):
    def change(nodes):
        hand_over(nodes, nodes[1])
        return nodes

    return follows_under_load(stage, change)


@scenario(client_only=True, languages=WITH_LUA)
def the_successor_of_a_killed_leader_is_followed_under_load(stage):
    def change(nodes):
        nodes[2].kill()
        # Failing over alone leads to the first node.
        hand_over(nodes[:2], nodes[1])
        return nodes[:2]

    return follows_under_load(stage, change)


@scenario(client_only=True)
def reservations_alone_move_to_the_leader(stage):
    nodes = led_by_the_last(stage)
    app = stage.app(*nodes)

    def reserve():
        answer = app.call("reserve", "/tokens", new_user(), costs={"tokens": 9}, settle={"tokens": 1})
        equal(answer["granted"]["tokens"], 9)

    until_at_the_leader(nodes, reserve)
    equal(app.warnings(), [])


@scenario(client_only=True)
def a_permit_outlasts_the_move(stage):
    nodes = led_by_the_last(stage)
    app, user = stage.app(*nodes), new_user()
    with app.begin("GET /job", user, stream_ms=600_000) as holder:
        equal(holder.head().status, 200)
        until_at_the_leader(nodes, lambda: check(app, new_user()))
        equal(nodes[2].used("job", user), 1)
    nodes[2].until_used(0, "job", user)


def finds_the_leader_with_tls(stage, route=lambda node: node):
    for words in (["ca"], ["node", "127.0.0.1"], ["client", "gateway"]):
        stage.command("cert", *words)
    nodes = led_by_the_last(stage, [*STEADY, "--tls", stage.directory / "node", "--peer-tls", "off"])
    nodes[2].command("principal", "add", "operator", "--rights", "all")
    token = nodes[2].command("principal", "add", "shop", "--rights", "check")
    until("all nodes know both", lambda: all(len(node.status("/v1/principals")["principals"]) == 2 for node in nodes))
    app = stage.app(*map(route, nodes), token=token, certs=stage.directory / "gateway")
    until_at_the_leader(nodes, lambda: check(app, new_user()))
    equal(app.warnings(), [])


@scenario(client_only=True, languages=WITH_LUA)
def the_leader_is_found_with_tls_and_a_token(stage):
    finds_the_leader_with_tls(stage)


@scenario(client_only=True, languages=("java",))
def the_leader_is_found_despite_slow_tls_handshakes(stage: Stage) -> None:
    """In a new JVM on a busy machine, the handshakes took longer than the whole search was allowed to."""

    class SlowStart(Relay):
        def carry(self, source: socket.socket, sink: socket.socket) -> None:
            time.sleep(2.1)
            super().carry(source, sink)

    finds_the_leader_with_tls(stage, lambda node: SlowStart(node.address))


def repeats_after_a_move(stage, end):
    """Holds back one answer during the move, and then calls `end`. Returns how often the check was sent again."""
    nodes = led_by_the_last(stage)
    old, new = proxies_for_a_move(nodes[0], nodes[2])
    app, user = stage.app(old, new, api="strict", timeout_ms=LONG_TIMEOUT_MS), new_user()
    held = []

    def hold(frame):
        if op(frame) == CHECK | ANSWER and not held:
            held.append(frame)
            return b""
        return frame

    old.on_answer = hold
    with app.begin("GET /many", user) as caller:
        until("the answer is held", lambda: held)
        until_at_the_leader(nodes, lambda: check(app, new_user()))
        (connection,) = old.checking
        before = new.sent[CHECK]
        end(connection, held[0])
        caller.answer().passed(99_999)
    equal(used(nodes[2], user, "strict"), 1)
    return new.sent[CHECK] - before


@scenario(client_only=True)
def a_check_in_flight_ends_at_the_old_node(stage):
    equal(repeats_after_a_move(stage, lambda connection, answer: connection.sendall(answer)), 0)


@scenario(client_only=True)
def a_check_in_flight_fails_over_if_the_old_node_fails(stage):
    equal(repeats_after_a_move(stage, lambda connection, _: connection.shutdown(socket.SHUT_RDWR)), 1)


def ask_just_after_a_move(app: App, new: Proxy, held: HeldRequest, line: str) -> Response:
    """Makes the client move, and gives a request of USER the time to overtake the one that is held."""
    until("the request is held", lambda: held.frame)
    with ThreadPoolExecutor() as pool:
        others = []

        def has_moved() -> bool:
            others.append(pool.submit(check, app, new_user()))
            return bool(wait(others, WAITING_SECONDS).not_done or new.sent[CHECK])

        until("the client has moved", has_moved)
        response = pool.submit(app.ask, line, USER)
        wait([response], WAITING_SECONDS)
        held.deliver()
        for other in others:
            other.result()
        return response.result()


# In Python, the fifth response itself waits for the answer to its report.
@scenario(client_only=True, languages=("node", "go", "rust", "java"))
def a_check_does_not_overtake_a_report(stage: Stage) -> None:
    nodes = led_by_the_last(stage)
    old, new = proxies_for_a_move(nodes[0], nodes[2])
    app = stage.app(old, new, timeout_ms=LONG_TIMEOUT_MS)
    for remaining in (5, 4, 3, 2):
        app.ask("POST /login", USER, status=401).passed(remaining, 401)
    nodes[2].until_used(4, "login", USER)

    held = HeldRequest(old, REPORT, USER["user"])
    app.ask("POST /login", USER, status=401).passed(1, 401)
    ask_just_after_a_move(app, new, held, "POST /login").denied()
    until_at_the_leader(nodes, lambda: check(app, new_user()))
    equal(app.warnings(), [])


@scenario(client_only=True)
def a_check_does_not_overtake_a_release(stage: Stage) -> None:
    nodes = led_by_the_last(stage)
    old, new = proxies_for_a_move(nodes[0], nodes[2])
    app = stage.app(old, new, timeout_ms=LONG_TIMEOUT_MS)
    with app.begin("GET /job", USER, stream_ms=FOREVER) as holder:
        equal(holder.head().status, 200)
        held = HeldRequest(old, RELEASE, USER["user"])
        check(app, USER, "/job")
        equal(ask_just_after_a_move(app, new, held, "GET /job").status, 200)
    until_at_the_leader(nodes, lambda: check(app, new_user()))
    equal(app.warnings(), [])


@scenario(client_only=True)
def neither_constant_reports_nor_a_lost_release_stop_the_move(stage: Stage) -> None:
    nodes = led_by_the_last(stage)
    old = Proxy(nodes[0])
    app = stage.app(old, nodes[2])
    held = HeldRequest(old, RELEASE, USER["user"])
    check(app, USER, "/job")
    until("the release is held", lambda: held.frame)

    with load(app, new_user()) as waits:
        until_at_the_leader(nodes, lambda: check(app, new_user()))
    # Checks wait for an eighth of the timeout. The release fails over only after half of it.
    assert max(waits) < 0.4 * PATIENCE, max(waits)
    equal(app.warnings(), [])


def searches_in_vain(stage, nodes, proxies):
    began = time.monotonic()
    app, user = stage.app(nodes[0], *proxies, api="strict"), new_user()
    with load(app, user) as waits:
        until("the client has asked twice", lambda: refusals(nodes[0]) >= 2)
    equal(checks(nodes), [len(waits), 0, 0])
    equal(used(nodes[0], user, "strict"), len(waits))
    equal(app.warnings(), [])
    # The pauses are 2 s, 4 s and so on.
    searches = refusals(nodes[0])
    assert searches <= math.log2(time.monotonic() - began + 2.1), searches
    assert proxies[0].connections <= searches + 1, proxies[0].connections
    return f"the longest wait was {max(waits) * 1000:.0f} ms"


@scenario(client_only=True, languages=WITH_LUA)
def a_much_nearer_node_is_kept(stage):
    nodes = led_by_the_last(stage)
    far = Proxy(nodes[2])
    far.on_request = lambda _: time.sleep(FAR_SECONDS)
    return searches_in_vain(stage, nodes, [far])


@scenario(client_only=True, languages=WITH_LUA)
def the_leader_is_not_in_the_list(stage):
    nodes = led_by_the_last(stage)
    return searches_in_vain(stage, nodes, [Proxy(nodes[1])])


@scenario(client_only=True, languages=WITH_LUA)
def the_leader_does_not_answer_this_client(stage):
    nodes = led_by_the_last(stage)
    silent = Proxy(nodes[2])
    silent.flowing.clear()
    return searches_in_vain(stage, nodes, [Proxy(nodes[1]), silent])


def never_asks(app, nodes, paths=("/many",)):
    before = checks(nodes)
    for path in paths * 3 * LOG_ANSWERS:
        check(app, new_user(), path)
    equal(refusals(nodes[0]), 0)
    equal(checks(nodes)[1:], before[1:])


@scenario(client_only=True, languages=WITH_LUA)
def with_the_setting_off_or_one_address_the_client_never_asks(stage):
    nodes = led_by_the_last(stage)
    never_asks(stage.app(*nodes, prefer_leader=0), nodes)
    never_asks(stage.app(nodes[0]), nodes)


@scenario(client_only=True, languages=WITH_LUA)
def a_unix_socket_is_kept(stage):
    nodes = led_by_the_last(stage)
    near = Proxy(nodes[0], stage.directory / "near")
    never_asks(stage.app(near, *nodes[1:]), nodes)


@scenario(client_only=True, languages=WITH_LUA)
def answers_from_memory_keep_the_node(stage):
    nodes = led_by_the_last(stage)
    app = stage.app(*nodes, api="quick")
    probe = {"api": "quick", "method": "GET", "path": "/many", "attributes": new_user()}
    until("the node answers from memory", lambda: nodes[0].post("/v1/check", probe).get("from_memory"))
    never_asks(app, nodes)
    never_asks(app, nodes, ("/many", "/exact"))
    until_at_the_leader(nodes, lambda: check(app, new_user(), "/exact"))
