"""Calls of a client without the middleware."""

from caller import equal
from stage import new_user, scenario


@scenario(shared=True, client_only=True)
def a_check_charges_and_a_peek_does_not(stage):
    server, app = stage.usual()
    user = new_user()
    allowed = {"allowed": True, "binding": "three", "retry_after_ms": 0, "delay_ms": 0}
    equal(app.call("peek", "/three", user), allowed | {"remaining": {"three": 3}})
    equal(app.call("check", "/three", user), allowed | {"remaining": {"three": 2}})
    equal(app.call("check", "/three", user, costs={"requests": 2}), allowed | {"remaining": {"three": 0}})
    for op in ("peek", "check"):
        denied = app.call(op, "/three", user)
        assert 600_000_000 < denied.pop("retry_after_ms") <= 604_800_000
        equal(denied, {"allowed": False, "binding": "three", "delay_ms": 0, "remaining": {"three": 0}})
    equal(app.call("check", "/tokens", user, costs={"tokens": 7})["remaining"], {"tokens": 993, "calls": 9999})
    equal(app.call("check", "/unlimited", user), allowed | {"binding": None, "remaining": {}})
    equal(server.used("three", user), 3)


@scenario(shared=True, client_only=True)
def usage_shows_a_caller_its_limits_on_all_routes(stage):
    server, app = stage.usual()
    user = new_user()
    app.call("check", "/three", user)
    limits = {limit["name"]: limit for limit in app.call("usage", "/hundred", user)["limits"]}
    equal([limits["three"][field] for field in ("meter", "limit", "used", "remaining")], ["requests", 3, 1, 2])
    equal((limits["hundred"]["used"], "seen" in limits, server.used("three", user)), (0, False, 1))


@scenario(shared=True, client_only=True)
def a_call_with_a_bad_value_is_refused(stage):
    _, app = stage.usual()
    for op in ("check", "peek", "reserve"):
        for attributes in ({}, {"user": "x" * 1025}):
            equal(app.call(op, "/three", attributes), {"error": "refused"}, op)


@scenario(shared=True, client_only=True)
def reservations_are_prolonged_settled_and_cancelled(stage):
    server, app = stage.usual()
    user = new_user()
    for more, granted, used in [
        ({"costs": {"tokens": 400}}, 400, 0),
        ({"costs": {"tokens": 400}, "settle": {"tokens": 150}}, 400, 150),
        ({"costs": {"tokens": 100}, "prolong": {"tokens": 300}, "settle": {"tokens": 250}}, 300, 400),
        ({"costs": {"tokens": 100}, "prolong": {"tokens": 601}}, 100, 400),
        ({"costs": {"tokens": 601}}, None, 400),
        ({"costs": {"tokens": 900}, "at_least": {"tokens": 601}}, None, 400),
        ({"costs": {"tokens": 900}, "at_least": {"tokens": 50}, "settle": {"tokens": 500}}, 600, 900),
    ]:
        answer = app.call("reserve", "/tokens", user, **more)
        equal(answer.get("allowed"), granted is not None, (more, answer))
        if granted:
            equal(answer["granted"]["tokens"], granted, more)
        server.until_used(used, "tokens", user)


@scenario(shared=True, client_only=True)
def a_reservation_without_a_limit_has_nothing_to_settle(stage):
    _, app = stage.usual()
    answer = app.call("reserve", "/unlimited", new_user(), costs={"tokens": 5}, settle={"tokens": 3})
    equal(answer.get("allowed"), True, answer)
