"""Buckets with `delay`. Times have only lower bounds, so that a slow machine changes nothing."""

import time

from caller import equal, together, until
from proxy import CHECK, Proxy
from stage import WITH_LUA, FrozenServer, new_user, scenario

STEP = 0.25
POLICY = """schema = 1
[api.shop.limit]
paced = { on = "/paced", per = ["user"], bucket = "4/second burst 1", delay = "800ms" }
slow  = { on = ["/slow", "/job", "/brief"], per = ["user"], bucket = "12/hour burst 1", delay = "10minutes" }
job   = { on = "/job", per = ["user"], concurrent = 2, lease = "1hour" }
brief = { on = "/brief", per = ["user"], concurrent = 1, lease = "600ms" }
seen  = { on = ["/seen", "/job"], per = ["user"], bucket = "1/day burst 100", charge = "reported" }
many  = { on = "/many", per = ["user"], bucket = "1/day burst 100" }

[api.shop.headers]
always.X-Remaining = "{binding.remaining}"
"""


@scenario(languages=WITH_LUA)
def requests_wait_for_their_turn_and_are_denied_beyond_the_delay(stage):
    # The server's clock stands still, so the delays are exactly 0, 1, 2 and 3 steps.
    app, user = stage.app(FrozenServer(stage, POLICY).start()), new_user()
    began = time.monotonic()
    ends = together(6, lambda _: (app.ask("POST /paced", user, body="x"), time.monotonic() - began))
    equal(sorted(response.status for response, _ in ends), [200] * 4 + [429] * 2)
    waits = sorted(seconds for response, seconds in ends if response.from_app and "x-remaining" in response.headers)
    assert len(waits) == 4 and all(seconds >= turn * STEP for turn, seconds in enumerate(waits)), waits


@scenario(client_only=True)
def a_request_whose_answer_is_lost_takes_one_turn_and_waits_for_it(stage):
    proxy = Proxy(FrozenServer(stage, POLICY).start())
    app, user = stage.app(proxy), new_user()
    app.ask("GET /paced", user).passed(0)
    cut, began = proxy.spoil_next(CHECK), time.monotonic()
    app.ask("GET /paced", user).passed(0)
    assert cut.is_set() and time.monotonic() - began >= STEP
    equal(app.call("peek", "/paced", user, can_wait=True)["delay_ms"], 500)


@scenario(client_only=True)
def a_delay_does_not_count_against_the_timeout(stage):
    app = stage.app(FrozenServer(stage, POLICY).start(), timeout_ms=400)

    def waits_with_a_decision():
        user = new_user()
        if any("error" in app.call("check", "/paced", user, can_wait=True) for _ in range(3)):
            return False
        began = time.monotonic()
        response = app.ask("GET /paced", user)
        return response.from_app and "x-remaining" in response.headers and time.monotonic() - began >= 3 * STEP

    # On a slow machine, a call may time out. Then this tries again.
    until("a request has waited for longer than the timeout", waits_with_a_decision)


# A servlet container does not tell a filter that the caller has left.
@scenario(without=("spring-mvc",))
def a_caller_who_leaves_while_it_waits_releases_and_is_not_served(stage):
    server = stage.server(POLICY)
    app, user = stage.app(server), new_user()
    app.ask("GET /slow", user).passed(0)
    for line, body in (("GET /job", None), ("POST /job", "x" * 100)):
        with app.begin(line, user, body=body):
            server.until_used(1, "job", user)
            app.ask("GET /many", new_user()).passed(99)
        server.until_used(0, "job", user)
    # Each request that reaches the application is reported.
    app.ask("GET /seen", user).has(200, {"X-App": "1"})
    server.until_used(1, "seen", user)
    app.ask("GET /many", new_user()).passed(99)
    equal(server.used("seen", user), 1)


@scenario()
def a_permit_is_renewed_while_its_request_waits(stage):
    server = FrozenServer(stage, POLICY).start()
    app, user, lease = stage.app(server), new_user(), 600_000_000
    app.ask("GET /slow", user).passed(0)
    with app.begin("GET /brief", user):
        server.until_used(1, "brief", user)
        for _ in range(2):
            server.set_clock(server.now + lease * 2 // 3)
            until("the permit is renewed", lambda: server.counter("brief", user)["next_ns"] == lease)


@scenario(client_only=True)
def a_call_is_delayed_only_if_it_can_wait(stage):
    app, user = stage.app(FrozenServer(stage, POLICY).start()), new_user()
    for op, can_wait, expected in [
        ("check", True, (True, 0, 0)),
        ("check", False, (False, 0, 250)),
        ("peek", False, (False, 0, 250)),
        ("peek", True, (True, 250, 0)),
        ("check", True, (True, 250, 0)),
        ("check", True, (True, 500, 0)),
    ]:
        answer = app.call(op, "/paced", user, can_wait=can_wait)
        equal((answer["allowed"], answer["delay_ms"], answer["retry_after_ms"]), expected, (op, can_wait))
