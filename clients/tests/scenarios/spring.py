"""What only the Spring modules have: health, metrics, key resolvers and the replacement for RedisRateLimiter."""

import json

from caller import FOREVER, Caller, Response, equal, together, until
from stage import App, Server, Stage, new_user, scenario

JAVA = ("java",)
NOT_GATEWAYS = ("spring-webflux", "spring-mvc")


def health(app: App) -> tuple[str, str]:
    component = json.loads(app.ask("GET /-/health").body)["components"]["tollkeeper"]
    return component["status"], component["details"]["availability"]


def limited(app: App, route: str, key: str = "ada") -> Response:
    """Each request costs half of the bucket, and an hour of refills."""
    return app.ask(f"GET /redis/{route}", headers={"X-User": key})


@scenario(languages=JAVA)
def health_follows_the_server(stage: Stage) -> None:
    server = Server(stage)
    app = stage.app(server, timeout_ms=1000, actuator=1)
    equal(health(app), ("DOWN", "UNAVAILABLE"))
    server.start()
    until("the indicator is up", lambda: health(app) == ("UP", "AVAILABLE"))
    server.kill()
    equal(health(app), ("DOWN", "UNAVAILABLE"))


@scenario(languages=JAVA)
def a_timer_counts_each_outcome(stage: Stage) -> None:
    app = stage.app(stage.server(), actuator=1)
    user = new_user()
    for attributes in [user] * 5 + [{}]:
        app.ask("GET /three", attributes)
    for outcome, count in (("allowed", 3), ("denied", 2), ("invalid_request", 1)):
        timer = json.loads(app.ask(f"GET /-/metrics/tollkeeper.client.decisions?tag=api:shop&tag=outcome:{outcome}").body)
        equal({each["statistic"]: each["value"] for each in timer["measurements"]}["COUNT"], count, outcome)


@scenario(shared=True, languages=JAVA, without=NOT_GATEWAYS)
def a_key_resolver_supplies_an_attribute(stage: Stage) -> None:
    server, app = stage.usual()
    app.ask("GET /resolved/three", headers={"X-User": "resolved"}).passed(2)
    equal(server.used("three", {"user": "resolved"}), 1)
    app.ask("GET /resolved/three").refused(400)


@scenario(shared=True, languages=JAVA, without=NOT_GATEWAYS)
def routes_for_redis_keep_their_rates_keys_and_headers(stage: Stage) -> None:
    _, app = stage.usual()
    constant = {"X-RateLimit-Replenish-Rate": "1", "X-RateLimit-Burst-Capacity": "7200", "X-Cost": "3600"}
    long_key = "k" * 600
    for route, key in (("a", "ada"), ("a", "bob"), ("b", "ada"), ("a", long_key + "1"), ("a", long_key + "2")):
        limited(app, route, key).has(200, constant | {"X-App": "1", "X-RateLimit-Remaining": "3600"})
        statuses = together(5, lambda _, route=route, key=key: limited(app, route, key).status)
        equal(sorted(statuses), [200] + [429] * 4)
    limited(app, "a").has(429, constant | {"X-App": None})
    limited(app, "closed").has(429, {"X-RateLimit-Remaining": "0", "X-RateLimit-Burst-Capacity": "0"})
    app.ask("GET /redis/a").has(403, {"X-App": None})


@scenario(languages=JAVA, without=NOT_GATEWAYS)
def routes_for_redis_fail_open_unless_the_setting_denies(stage: Stage) -> None:
    server = Server(stage)
    for setting, status in ((None, 200), ("deny", 429)):
        app = stage.app(server, timeout_ms=500, when_unavailable=setting)
        limited(app, "a").has(status, {"X-RateLimit-Remaining": "-1"})
        app.until_warned("no decision")
        app.kill()


@scenario(languages=JAVA, without=NOT_GATEWAYS)
def routes_for_redis_get_500_without_the_inline_permission(stage: Stage) -> None:
    server = stage.server()
    server.command("principal", "add", "operator", "--rights", "all")
    app = stage.app(server, token=server.command("principal", "add", "gateway", "--rights", "check,peek"))
    for _ in range(10):
        limited(app, "a").refused(500)
    app.until_warned("inline")
    # Regression: each request logged a stack trace, and a decision on another route logged a recovery.
    app.ask("GET /three", new_user()).passed(2)
    assert "Exception" not in app.log(), app.log()
    equal(app.warnings("decisions are back"), [])


@scenario(shared=True, languages=JAVA, without=("spring-webflux", "spring-gateway"))
def an_exception_is_reported_with_the_status_that_an_earlier_filter_or_an_error_page_sets(stage: Stage) -> None:
    _, app = stage.usual()
    for status, remaining in ((403, 5), (401, 4)):
        for orders in ({"translate": status}, {"error_page": status}, {"translate": 404, "error_page": status}):
            user = new_user()
            equal(app.ask("POST /login", user, fail=1, **orders).status, status)
            app.ask("POST /login", user).passed(remaining)


@scenario(shared=True, languages=JAVA, without=("spring-webflux", "spring-gateway"))
def an_asynchronous_timeout_is_reported_with_the_status_of_its_error_page(stage: Stage) -> None:
    _, app = stage.usual()
    for status, remaining in ((403, 5), (401, 4)):
        user = new_user()
        equal(app.ask("POST /login", user, time_out=1, error_page=status).status, status)
        app.ask("POST /login", user).passed(remaining)


@scenario(languages=JAVA, without=("spring-mvc", "spring-gateway"))
def an_assumed_status_is_logged(stage: Stage) -> None:
    _, app = stage.usual()
    for status, hold_ms in ((403, 3000), (499, FOREVER)):
        with app.begin("POST /login", new_user(), fail=status, hold_ms=hold_ms, announce=status):
            app.printed(rf"serving {status}\.")
        app.until_warned(f"assumed status was reported: {status}")


@scenario(shared=True, languages=JAVA, without=NOT_GATEWAYS)
def a_retry_filter_does_not_bypass_a_denial(stage: Stage) -> None:
    _, app = stage.usual()
    user = new_user()
    with Caller(app.port) as caller:
        for remaining in (2, 1, 0):
            caller.ask("GET /three", user, retry=1).passed(remaining)
        caller.ask("GET /three", user, retry=1, announce="denied").denied()
        app.ask("GET /three", new_user(), hold_ms=500).passed(2)
    assert "serving denied." not in (app.directory / "out").read_text()


@scenario(shared=True, languages=JAVA, without=NOT_GATEWAYS)
def the_upstream_connection_of_a_caller_who_left_is_closed(stage: Stage) -> None:
    server, app = stage.usual()
    user = new_user()
    with app.begin("POST /login", user, status=401, hold_ms=1000, stream_ms=FOREVER, announce="left"):
        app.printed(r"serving left\.")
    server.until_used(1, "login", user)
    until("the upstream connection is closed", lambda: "closed left." in (app.directory / "out").read_text())
