"""What the application's own code gets: the decision, denials, the body, and `reset`."""

import json

from caller import equal
from stage import new_user, scenario

ACCOUNTS = """schema = 1
[api.shop]
tiers = ["free", "pro"]
tier_default = "free"
subject.account = ["api_key"]
attribute.api_key = { bearer = true }
limit.plan = { per = ["account"], bucket.tier = { free = "1/week burst 2", pro = "1/week burst 50" } }
"""
TEXT = {"Content-Type": "text/plain"}


def shown(app, headers=TEXT, body="x", attributes=None):
    response = app.ask("POST /show/1/all", attributes, headers=headers, body=body)
    return json.loads(response.has(200, {}).body)


@scenario()
def the_handler_sees_the_account_and_tier_of_a_bearer_key(stage):
    server = stage.server(ACCOUNTS)
    server.command("identity", "put", "api_key=sk-1", "account=acme", "tier=pro")
    app = stage.app(server)
    for header, remaining in (("Bearer sk-1", 49), ("bearer   sk-1", 48)):
        equal(shown(app, TEXT | {"Authorization": header})["decision"], ["acme", "pro", remaining])
    equal(shown(app, attributes={"account": "other"})["decision"], ["other", "free", 1])
    app.ask("POST /show/1/all", headers={"Authorization": "Bearer sk-2"}).refused(400)
    server.kill()
    equal(shown(stage.app(server, timeout_ms=100))["decision"], None)


@scenario(shared=True)
def the_application_may_answer_a_denial(stage):
    _, app = stage.usual()
    user = new_user()
    for remaining in (2, 1, 0):
        app.ask("GET /three", user, captcha=1).passed(remaining)
    response = app.ask("GET /three", user, captcha=1).has(418, {"X-App": None, "X-Remaining": "0"})
    equal((response.body, "retry-after" in response.headers), (b"captcha three", True))
    assert "json" not in response.headers.get("content-type", ""), response
    app.ask("GET /three", user).denied()


@scenario()
def the_application_gets_a_body_that_was_read_for_attributes(stage):
    server = stage.server(ACCOUNTS)
    app = stage.app(server, body=1)
    for padding, remaining in ((0, 1), (90_000, 0)):
        body = json.dumps({"account": "ann"}) + " " * padding
        seen = shown(app, body=body)
        equal((seen["decision"], seen["body"] == body), (["ann", "free", remaining], True))


@scenario(shared=True, client_only=True, languages=("node", "go", "java"))
def reset_empties_one_limit_or_all(stage):
    server, app = stage.usual()
    user = new_user()
    for limit, used in (("calls", [5, 0]), (None, [0, 0])):
        app.ask("GET /tokens", user, costs={"tokens": 5 - server.used("tokens", user)}).has(200, {})
        equal(app.call("reset", "/tokens", user, **{"limit": limit} if limit else {}), {})
        equal([server.used(name, user) for name in ("tokens", "calls")], used)
    equal(app.call("reset", "/tokens", user, limit="nowhere"), {"error": "refused"})
