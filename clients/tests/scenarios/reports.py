"""Reports. `login` counts those with status 401 or 500, and `served` the tokens of all."""

from caller import FOREVER, Caller, equal, together
from stage import new_user, scenario


@scenario(shared=True)
def the_sixth_login_after_five_failures_is_denied(stage):
    server, app = stage.usual()

    def guess(number):
        user = new_user()
        with Caller(app.port) as kept:
            # Half of the callers use a new connection for each request.
            ask = kept.ask if number % 2 else app.ask
            for remaining in (5, 4, 3, 2, 1):
                ask("POST /login", user, status=401).passed(remaining, 401)
            ask("POST /login", user).denied()
        equal(server.used("login", user), 5)

    for _ in range(3):
        together(8, guess)


@scenario(shared=True)
def the_status_of_the_response_is_reported(stage):
    _, app = stage.usual()
    user = new_user()
    for status in (200, 403, 200):
        app.ask("POST /login", user, status=status).passed(5, status)
    app.ask("POST /login", user | {"status": "200"}, status=401).passed(5, 401)
    app.ask("POST /login", user, status=401, stream_ms=100).passed(4, 401)
    app.ask("HEAD /login", user, status=401).passed(3, 401)
    equal(app.ask("POST /login", user, fail=1).status, 500)
    app.ask("POST /login", user).passed(1)


@scenario(shared=True)
def a_report_has_the_costs_and_a_denial_has_no_report(stage):
    server, app = stage.usual()
    user = new_user()
    app.ask("GET /served", user, costs={"tokens": 300}).passed(1000)
    app.ask("GET /served", user, costs={"tokens": 700}).passed(700)
    before = int(app.ask("GET /served", user, costs={"tokens": 500}).denied().headers["retry-after"])
    # A report of the denial would have become debt, and so a longer wait.
    assert int(app.ask("GET /served", user).denied().headers["retry-after"]) <= before <= 86_400
    equal(server.used("served", user), 1000)


@scenario(shared=True)
def a_caller_who_leaves_is_reported(stage):
    server, app = stage.usual()
    user = new_user()
    with app.begin("POST /login", user, status=401, hold_ms=500, announce=user["user"]):
        server.until_used(1, "seen", user)
        if stage.framework in ("spring-webflux", "spring-gateway"):
            # If the caller leaves before the decision arrives, these do not call the application at all.
            app.printed(rf"serving {user['user']}\.")
    server.until_used(1, "login", user)
    with app.begin("POST /login", user, status=401, stream_ms=FOREVER) as caller:
        caller.head().passed(4, 401)
    server.until_used(2, "login", user)
    app.ask("POST /login", user).passed(3)


@scenario(shared=True)
def attempts_that_come_together_are_locked_out_and_a_good_one_forgets_the_failures(stage):
    _, app = stage.usual()
    user = new_user()
    for remaining, status in ((4, 401), (3, 401), (2, 200), (4, 401)):
        app.ask("POST /lockout", user, status=status).passed(remaining, status)
    statuses = together(30, lambda _: app.ask("POST /lockout", user, status=401, hold_ms=300).status)
    equal(sorted(statuses), [401] * 4 + [429] * 26)


@scenario(shared=True)
def a_form_that_always_redirects_is_cleared_only_by_303(stage):
    _, app = stage.usual()
    user = new_user()
    for remaining, status in ((4, 302), (3, 303), (4, 302), (3, 302), (2, 302), (1, 302), (0, 302)):
        app.ask("POST /lockout", user, status=status).passed(remaining, status)
    app.ask("POST /lockout", user, status=303).denied()
