"""Three real nodes."""

import itertools
import signal
import threading
import time

from caller import Caller, equal, together, until
from proxy import CHECK, Proxy, Relay, failed_open, op
from stage import WITH_LUA, new_user, scenario

CALLERS = 8
# How many requests are answered before a node ends, and how many after it.
REQUESTS = 100
# The quota of the limit `yearly`.
YEARLY = 20
# A request waits for three quarters of this before it takes a local answer.
TIMEOUT_MS = 4000


def leads(node):
    return node.status("/v1/cluster")["state"] == "leader"


def node_in_use(app, nodes):
    def only_one():
        before = [node.status()["checks"]["total"] for node in nodes]
        app.until_decided()
        used = [node for node, checks in zip(nodes, before) if node.status()["checks"]["total"] > checks]
        return len(used) == 1 and used[0]

    return until("one node gets the checks", only_one)


def give_role(app, nodes, leading):
    """Moves the leadership to the node in use or away from it, and returns that node."""

    def has_role():
        node = node_in_use(app, nodes)
        if leads(node) == leading:
            return node
        node.command("cluster", "transfer", (nodes.index(node) + (0 if leading else 1)) % 3 + 1)
        return None

    return until("the node in use has its role", has_role, despite=AssertionError)


def used(node, user, api, path="/many"):
    """Asks with a check that costs nothing, because a peek shows only what this node has applied."""
    check = {"api": api, "method": "GET", "path": path, "attributes": user, "cost": 0}
    (counter,) = until("a check is decided", lambda: node.post("/v1/check", check)["limits"])
    return counter["limit"] - counter["remaining"]


def ends_under_load(stage, leading, ending, api="strict"):
    nodes = stage.cluster()
    # A client that prefers the leader would leave the follower before it ends.
    app, user = stage.app(*nodes, api=api, prefer_leader=int(leading)), new_user()
    victim, waits, done = give_role(app, nodes, leading), [], threading.Event()

    def visit(number):
        try:
            if number == CALLERS:
                until("the load runs", lambda: len(waits) >= REQUESTS or done.is_set())
                victim.child.send_signal(ending)
                victim.child.wait()
                enough = len(waits) + REQUESTS
                until("the load goes on", lambda: len(waits) >= enough or done.is_set())
                return
            with Caller(app.port) as caller:
                while not done.is_set():
                    began = time.monotonic()
                    response = caller.ask("GET /many", user)
                    assert response.from_app and "x-remaining" in response.headers, response
                    waits.append(time.monotonic() - began)
        finally:
            done.set()

    together(CALLERS + 1, visit)
    equal(used(next(node for node in nodes if node is not victim), user, api), len(waits))
    return f"{len(waits)} requests, each counted once; the longest wait was {max(waits) * 1000:.0f} ms"


@scenario(client_only=True, languages=WITH_LUA)
def the_leader_in_use_is_killed_under_load(stage):
    return ends_under_load(stage, True, signal.SIGKILL)


@scenario(client_only=True)
def the_leader_in_use_is_killed_and_the_policy_allows_when_unavailable(stage):
    return ends_under_load(stage, True, signal.SIGKILL, "shop")


@scenario(client_only=True)
def the_follower_in_use_is_killed_under_load(stage):
    return ends_under_load(stage, False, signal.SIGKILL)


@scenario(client_only=True)
def the_leader_in_use_stops_under_load(stage):
    return ends_under_load(stage, True, signal.SIGTERM)


@scenario(client_only=True)
def a_node_that_fails_open_is_left(stage):
    nodes = stage.cluster()
    proxies = [Proxy(node) for node in nodes]
    app, user = stage.app(*proxies), new_user()
    proxy = proxies[nodes.index(node_in_use(app, nodes))]
    proxy.on_request = lambda frame: op(frame) == CHECK and failed_open(frame)
    app.ask("GET /many", user).passed(99_999)
    # An election takes long: no node has a quorum for the next six tries.
    tries = itertools.count()
    for proxy in proxies:
        proxy.on_request = lambda frame: op(frame) == CHECK and next(tries) < 6 and failed_open(frame)
    app.ask("GET /many", user).passed(99_998)
    equal(used(nodes[0], user, "shop"), 2)


@scenario(client_only=True)
def without_a_majority_the_policy_decides_until_it_is_back(stage):
    nodes = stage.cluster()
    app = stage.app(*nodes, api="strict", timeout_ms=1500)
    app.until_decided()
    for node in nodes[1:]:
        node.kill()
    for _ in range(5):
        app.ask("GET /many", new_user()).denied(498)
    nodes[0].kill()
    app.ask("GET /many", new_user()).denied(498)
    app.until_warned()
    for node in nodes:
        node.launch()
    app.until_decided()


def gets_exactly_its_quota(app, user):
    for remaining in reversed(range(YEARLY)):
        app.ask("GET /yearly", user).passed(remaining)
    for _ in range(3):
        app.ask("GET /yearly", user).denied().has(429, {"X-Remaining": "0"})


@scenario(client_only=True)
def without_a_majority_one_node_keeps_the_limits(stage):
    silent, dead, alone = nodes = stage.cluster()
    app = stage.app(*nodes, timeout_ms=TIMEOUT_MS)
    spent, modest, fresh, guesser = (new_user() for _ in range(4))
    for _ in range(3):
        until("a check is decided", lambda: app.ask("GET /three", spent).headers.get("x-remaining"))
    alone.until_used(3, "three", spent)
    silent.child.send_signal(signal.SIGSTOP)
    dead.kill()
    late = stage.app(*nodes, timeout_ms=TIMEOUT_MS)
    # The first try of one of these may wait at the silent node, which reads it when it goes on.
    together(2, lambda number: (app, late)[number].ask("GET /yearly", modest).has(200, {"X-Limit": "yearly"}))

    began = time.monotonic()
    app.ask("GET /three", spent).denied()
    gets_exactly_its_quota(app, fresh)
    late.ask("GET /yearly", fresh).denied()
    for remaining in (5, 4, 3, 2, 1):
        app.ask("POST /login", guesser, status=401).passed(remaining, 401)
    app.ask("POST /login", guesser).denied()
    took = time.monotonic() - began
    assert took < 5 * TIMEOUT_MS / 1000, f"30 requests took {took:.1f} s"
    app.until_warned("local answer")

    silent.child.send_signal(signal.SIGCONT)
    until("the local answers are charged", lambda: used(silent, fresh, "shop", "/yearly") == YEARLY)
    until("the first ones are charged too", lambda: used(silent, modest, "shop", "/yearly") >= 2)

    def is_exact():
        user = new_user()
        return app.ask("GET /many", user).from_app and used(silent, user, "shop") == 1

    until("answers are exact again", is_exact)
    app.until_warned("back")
    equal(used(silent, modest, "shop", "/yearly"), 2)


@scenario(client_only=True)
def with_one_node_cut_off_answers_stay_exact(stage):
    nodes = stage.cluster(Relay)
    app, user = stage.app(*nodes, prefer_leader=0), new_user()
    cut = give_role(app, nodes, leading=False)
    cut.way_in.flowing.clear()
    gets_exactly_its_quota(app, user)
    equal(used(next(node for node in nodes if node is not cut), user, "shop", "/yearly"), YEARLY)
    equal(app.warnings("local answer|failed open|without"), [])


@scenario(client_only=True, languages=WITH_LUA)
def answers_come_from_memory_and_are_counted(stage):
    nodes = stage.cluster()
    app, user, sent = stage.app(*nodes, api="quick"), new_user(), []

    def from_memory():
        for _ in range(10):
            sent.append(app.ask("GET /many", user))
            assert sent[-1].from_app and "x-remaining" in sent[-1].headers, sent[-1]
        return sum(node.metric('tollkeeper_checks_from_memory_total{api="quick"}') for node in nodes) >= 20

    until("twenty answers have come from memory", from_memory)
    until(f"{len(sent)} requests are counted", lambda: used(nodes[0], user, "quick") == len(sent))


@scenario(client_only=True, languages=("java",))
def a_request_without_limits_is_not_logged_as_a_recovery(stage):
    nodes = stage.cluster()
    app = stage.app(*nodes, timeout_ms=2000)
    app.until_decided()
    for node in nodes[1:]:
        node.kill()
    until("local fallback begins", lambda: app.ask("GET /many", new_user()) and app.warnings("local fallback"))
    before = app.warnings("decisions are back")
    app.ask("GET /unlimited", new_user()).has(200, {"X-App": "1"})
    equal(app.warnings("decisions are back"), before)
