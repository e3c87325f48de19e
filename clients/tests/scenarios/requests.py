"""What the middleware sends for a request, and what the caller gets."""

import base64
import json
import socket

from caller import PATIENCE, Caller, equal, together
from proxy import Proxy
from stage import LANGUAGE, new_user, scenario


@scenario(shared=True)
def three_pass_and_the_fourth_gets_the_policys_denial(stage):
    server, app = stage.usual()
    user = new_user()
    for remaining in (2, 1, 0):
        response = app.ask("GET /three", user).passed(remaining)
        response.has(200, {"X-Static": "yes", "X-Limit": "three", "Retry-After": None})
        equal(response.body, b"ok")
    response = app.ask("POST /three", user, body="x" * 2000).denied()
    response.has(429, {"X-Remaining": "0", "X-Limit": "three", "Content-Type": "application/json"})
    equal(response.body, server.peek("GET /three", user)["body"].encode())
    assert "später".encode() in response.body and 600_000 < int(response.headers["retry-after"]) <= 604_800, response
    app.ask("GET /three", new_user()).passed(2)


@scenario(shared=True)
def every_response_of_the_application_has_the_headers(stage):
    _, app = stage.usual()
    user = new_user()
    app.ask("GET /hundred", user, status=404).passed(99, 404)
    app.ask("PUT /hundred", user, status=503, body="x" * 2000).passed(98, 503)
    app.ask("HEAD /hundred", user).passed(97)
    app.ask("OPTIONS /hundred", user).passed(96)
    body = app.ask("DELETE /hundred", user, stream_ms=100).passed(95).body
    assert body.startswith(b".") and body.endswith(b".ok"), body
    app.ask("GET /unlimited").passed(None).has(200, {"X-Static": "yes"})


@scenario(shared=True)
def a_denial_may_have_status_200_or_no_body(stage):
    _, app = stage.usual()
    user = new_user()
    app.ask("POST /graph", user).passed(0)
    equal(app.ask("POST /graph", user).denied(200).body, b'{"errors": [{"message": "slow down"}]}')
    response = app.ask("GET /forbidden").denied(403).has(403, {"Retry-After": None})
    equal((response.content_type, response.body), (None, b""))


@scenario(shared=True)
def a_denial_of_head_has_no_body(stage):
    _, app = stage.usual()
    user = new_user()
    app.ask("GET /three", user, costs={"requests": 3}).passed(0)
    app.ask("HEAD /three", user).denied().has(429, {"X-Remaining": "0", "Content-Type": "application/json"})
    request = f"HEAD /three HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: close\r\nX-Attributes: {json.dumps(user)}\r\n\r\n"
    with socket.create_connection(("127.0.0.1", app.port), PATIENCE) as connection:
        connection.sendall(request.encode())
        equal(connection.makefile("rb").read().partition(b"\r\n\r\n")[2], b"")


@scenario(shared=True)
def no_spelling_of_a_path_gets_around_its_limit(stage):
    server, app = stage.usual()
    plain = ["/items/1/edit", "/items/1/edit?a=/b", "/items/1/edit?" + "q" * 2000, "/items/1/%65dit", "/caf%C3%A9"]
    # If the middleware sent these decoded, the server would cut or split them.
    plain += [f"/items/{name}/edit" for name in ("a%3Fb", "a%23b", "%3Bb", "a%5Cb", "%252e%252e", "%C3%A9", "a%20b")]
    plain += [f"/items/{name}/edit" for name in ("...", ".a")]
    with_parameters = [f"/items/{name}/edit" for name in (";b", "..;b", "%2E;b")]
    if LANGUAGE[stage.framework] == "java":
        # Java's routers ignore a segment's parameters, so these are empty segments and dot segments.
        for path in with_parameters:
            app.ask(f"POST {path}", new_user()).refused(400)
    else:
        plain += with_parameters
    if stage.framework != "hono":
        # Hono reads the target as a browser does, and routes by the result.
        plain.append("/items/a\\b/edit")
        for name in (".", "..", "%2e%2E", ".%2e"):
            app.ask(f"POST /items/{name}/edit", new_user()).refused(400)
        # As text, the first is in a class with a limit, although its normal form is free. No limit is for the others.
        app.ask("GET /basket/a/../../free", new_user()).refused(400)
        plain += ["/x/../items/1/edit", "/x/y/../%2E./items/./1/edit"]
    if LANGUAGE[stage.framework] == "python":
        # ASGI and WSGI route by the decoded path.
        plain.append("/items%2F1/edit")
    # A framework may refuse or redirect these by itself.
    odd = ["/items/1/edit/", "/items//1/edit", "//items/1/edit", "/ITEMS/1/Edit", "/items/./1/edit"]
    odd += ["/items/%FF/edit", "/items/%/edit", "/items/%00/edit", "/items/1/edit;a", "/caf%c3%a9"]
    odd.append(f"http://127.0.0.1:{app.port}/items/1/edit")
    if LANGUAGE[stage.framework] == "java":
        # Tomcat and Netty refuse a backslash.
        with_backslash = ["/items/a\\b/edit", "/items/a%5Cb/edit"]
        plain, odd = [path for path in plain if path not in with_backslash], odd + with_backslash
    for path in plain + odd:
        user = new_user()
        response = app.ask(f"POST {path}", user)
        if response.from_app or path in plain:
            response.passed(99)
            equal(server.used("edit", user), 1, response)
    app.ask("GET /items/1/edit", new_user()).passed(None)
    response = app.ask("POST /items/1/edit", new_user(), headers={"Host": "127.0.0.1/other?"})
    assert not response.from_app or response.passed(99)


@scenario(shared=True)
def the_callers_address_is_sent(stage):
    server, app = stage.usual()
    user = new_user()
    with Caller(app.port, source="127.0.0.2") as other:
        other.ask("GET /address", user).passed(99)
        other.ask("GET /address", user).passed(98)
    app.ask("GET /address", user).passed(99)
    equal([server.used("address", user | {"ip": ip}) for ip in ("127.0.0.1", "127.0.0.2")], [1, 2])


@scenario(shared=True)
def the_functions_attributes_win(stage):
    server, app = stage.usual()
    user = new_user()
    app.ask("GET /elsewhere", user | {"method": "POST", "path": "/items/1/edit"}).passed(99)
    app.ask("GET /address", user | {"ip": "2001:db8::1"}).passed(99)
    equal([server.used("address", user | {"ip": ip}) for ip in ("127.0.0.1", "2001:db8::2")], [0, 1])


@scenario(shared=True)
def what_the_policy_does_not_read_is_ignored(stage):
    _, app = stage.usual()
    more = {"colour": "red", "long": "x" * 2000, "nothing": None, "__proto__": "x", "constructor": "x"}
    app.ask("GET /three", new_user() | more, costs={"requests": 1, "litres": 5}).passed(2)


@scenario(shared=True)
def values_arrive_as_utf8(stage):
    server, app = stage.usual()
    for name in ("Zoë", "Zoe", "Zo?", "名前", "🙂", 'a"\\\r\n\0b', "x" * 1024, "é" * 512):
        app.ask("GET /three", {"user": name}, costs={"requests": 3}).passed(0)
        equal(server.used("three", {"user": name}), 3, name)
        equal(app.ask("GET /three", {"user": name}).denied().body, server.peek("GET /three", {"user": name})["body"].encode())
    # In some languages these are no values. They may be counted or refused, but must not pass uncounted.
    for name in ("", "a\ud800"):
        response = app.ask("GET /three", {"user": name})
        assert not response.from_app or response.passed(2)


BAD = [
    ("GET /many", None, None),
    ("GET /many", {"user": None}, None),
    ("GET /many", {"user": "x" * 1025}, None),
    ("GET /many", {"user": "é" * 513}, None),
    ("POST /items/" + "x" * 1100 + "/edit", {"user": "bad"}, None),
    ("GET /address", {"user": "bad", "ip": "no address"}, None),
    ("GET /tokens", {"user": "bad"}, {"tokens": 2**54}),
]


@scenario(shared=True)
def missing_long_and_unusable_values_get_400(stage):
    server, app = stage.usual()
    for line, attributes, costs in BAD:
        app.ask(line, attributes, costs=costs).denied(400).refused(400)
    # In a language with types, the function for costs already fails on these.
    for cost in (-1, 1.5, 2**64, "many"):
        response = app.ask("GET /tokens", {"user": "bad"}, costs={"tokens": cost})
        assert response.status in (400, 500) and not response.from_app, response
    equal([server.used(limit, {"user": "bad"}) for limit in ("tokens", "calls", "edit")], [0, 0, 0])


@scenario(shared=True)
def costs_are_charged_to_their_meters(stage):
    server, app = stage.usual()
    user = new_user()
    app.ask("GET /tokens", user, costs={"tokens": 400, "requests": 2}).passed(600)
    equal(server.used("calls", user), 2)
    # As over HTTP and in a policy's tests, `requests` costs 1 unless it is named.
    app.ask("GET /tokens", user, costs={"tokens": 100}).passed(500)
    app.ask("GET /tokens", user).passed(500)
    app.ask("GET /tokens", user, costs={"tokens": 0, "requests": 0}).passed(500)
    app.ask("GET /tokens", user, costs={"tokens": 501}).denied()
    app.ask("GET /tokens", user, costs={"tokens": 2**40}).denied()
    equal([server.used("tokens", user), server.used("calls", user)], [500, 4])


@scenario(shared=True)
def a_function_that_fails_is_an_error_of_the_application(stage):
    server, app = stage.usual()
    user = new_user()
    app.ask("GET /three", headers={"X-Attributes": "{"}).has(500, {"X-App": None})
    app.ask("GET /three", user, headers={"X-Costs": "{"}).has(500, {"X-App": None})
    equal(server.used("three", user), 0)
    app.ask("GET /three", user).passed(2)


@scenario()
def a_burst_among_bad_values_is_counted_exactly_over_one_connection(stage):
    server = stage.server()
    proxy = Proxy(server)
    app, user = stage.app(proxy), new_user()

    def visit(number):
        with Caller(app.port) as caller:
            if number < 40:
                return [caller.ask("GET /hundred", user) for _ in range(4)]
            for line, attributes, costs in BAD:
                caller.ask(line, attributes, costs=costs).denied(400)
            # Only the bytes that are sent must fit, not the path in normal form.
            caller.ask("POST /edit", new_user() | {"path": f"/items/{'|' * 400}/edit"}).passed(99)
            return []

    responses = [response for each in together(60, visit) for response in each]
    equal(sorted(int(each.headers.get("x-remaining", -1)) for each in responses if each.from_app), list(range(100)))
    equal([each.status for each in responses if not each.from_app], [429] * 60)
    # The client of /-/call may be another one, and may have connected too.
    equal(len(proxy.checking), 1, "connections with checks")
    assert proxy.connections <= 2, f"{proxy.connections} connections"


@scenario(client_only=True)
def an_api_may_count_no_requests_and_deny_with_text(stage):
    server = stage.server()
    app, user = stage.app(server, api="words"), new_user()
    app.ask("GET /", user).passed(10)
    app.ask("GET /", user, costs={"words": 10}).passed(0)
    response = app.ask("GET /", user, costs={"words": 1}).has(429, {"X-App": None})
    equal(response.body, "zu viele Wörter\n".encode())
    assert response.headers["content-type"].startswith("text/plain"), response


@scenario(client_only=True)
def the_log_says_why_a_request_got_400(stage):
    _, app = stage.usual()
    app.ask("GET /address", new_user() | {"ip": "x\nforged\x1b[2J"}).refused(400)
    app.until_warned(r"\bip\b")
    assert "\nforged" not in app.log() and "\x1b[2J" not in app.log(), "a caller's text is not escaped in the log"


PARTS = """
schema = 1
[api.shop.attribute]
key     = { query = "key" }
session = { cookie = "sid" }
site    = { host = true }
user    = { claim = "sub", verified_by_gateway = true }
[api.shop.limit]
key     = { on = "/key", per = ["key"], bucket = "1/week burst 9", missing = "skip" }
session = { on = "/session", per = ["session"], bucket = "1/week burst 9", missing = "skip" }
site    = { on = "/site", per = ["site"], bucket = "1/week burst 9" }
user    = { on = "/user", per = ["user"], bucket = "1/week burst 9" }
login   = { on = "/login", per = ["key", "session", "site", "user"], bucket = "1/week burst 9", charge = { status = ["401"] } }
[api.shop.headers]
always.X-Remaining = "{binding.remaining}"
"""


def bearer(user):
    claims = base64.urlsafe_b64encode(json.dumps({"sub": user}).encode()).decode().rstrip("=")
    return f"Bearer e30.{claims}.c2ln"


@scenario()
def the_policy_takes_attributes_from_parts_of_the_request(stage):
    server = stage.server()
    app = stage.app(server)

    def ask(target, *fields, host="shop.example"):
        """Unlike `app.ask`, this can repeat a header."""
        with Caller(app.port) as caller:
            caller.request = f"{target[:100]} {str(fields)[:200]}"
            caller.connection.putrequest("GET", target, skip_host=True)
            for name, value in (("Host", host), *fields):
                caller.connection.putheader(name, value)
            caller.connection.endheaders()
            return caller.answer()

    # The first request after the change still has a handle without these slots.
    app.ask("GET /three", new_user()).passed(2)
    server.reload(PARTS)
    ask("/key?key=a%26b").passed(8)
    ask("/key?x=?&k%65y=a%26b&key=a%26b").passed(7)
    ask("/key?key=a").passed(8)
    ask("/key").passed(None)
    ask("/key?key=a&key=b").refused(400)
    app.ask("GET /key?key=b", {"key": "a&b"}).passed(6)
    app.ask("GET /key?key=b", {"@query": "key=a"}).passed(7)

    ask("/session", ("Cookie", "theme=dark; sid=s1")).passed(8)
    ask("/session", ("Cookie", "theme=dark"), ("Cookie", "sid=s1")).passed(7)
    ask("/session", ("Cookie", "sid=s1"), ("Cookie", "sid=s2")).refused(400)

    ask("/site").passed(8)
    ask("/site", host="Shop.Example:8443").passed(7)
    ask("/site", host="other.example").passed(8)

    ann = ("Authorization", bearer("ann"))
    ask("/user", ann).passed(8)
    ask("/user", ("Authorization", bearer("bob"))).passed(8)
    ask("/user", ann, ("Authorization", bearer("bob"))).refused(400)
    ask("/user").refused(400)
    equal(server.used("user", {"user": "ann"}), 1)

    # A part may have 8,192 bytes. A longer one matters only where a limit reads it.
    longest = b"sid=s1; x=".ljust(8192, b"\xe9")
    ask("/session", ("Cookie", longest)).passed(6)
    ask("/session", ("Cookie", longest + b"x")).refused(400)
    app.ask("GET /session", {"session": "s1"}, headers={"Cookie": longest + b"x"}).passed(5)
    ask(f"/key?x={'x' * 3000}&key=c").passed(8)
    ask("/user", ("Authorization", bearer("x" * 3000))).passed(8)
    ask("/user", ("Authorization", bearer("x" * 6200))).refused(400)
    ask("/site", ("Cookie", longest + b"x")).passed(6)

    ask("/login?key=a", ("Cookie", longest), ann, ("X-Status", "401")).passed(9, 401)
    server.until_used(1, "login", {"key": "a", "session": "s1", "site": "shop.example", "user": "ann"})
