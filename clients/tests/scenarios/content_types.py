"""The `Content-Type` that a policy gives its denials."""

from caller import equal
from stage import LANGUAGE, WITH_LUA, Stage, scenario

POLICY = """schema = 1
[api.shop]
denied.type = "text"
denied.body = { page = "<p>{attr.user}</p>", problem = '{"detail": "{attr.user}"}' }
text.type = { problem = "application/problem+json", "*" = "text/html" }
headers.denied.content-TYPE = "{text.type}"
[api.shop.limit]
page    = { on = "/page", per = ["user"], bucket = "1/week" }
problem = { on = "/problem", per = ["user"], bucket = "1/week" }
empty   = { on = "/empty", per = ["user"], bucket = "1/week" }
"""


@scenario(languages=WITH_LUA)
def a_denial_has_the_policys_content_type_once(stage: Stage) -> None:
    app = stage.app(stage.server(POLICY))
    user = {"user": '<"'}
    for request, content_type, body in (
        ("GET /page", "text/html", b"<p>&lt;&quot;</p>"),
        ("GET /problem", "application/problem+json", rb'{"detail": "<\""}'),
        ("GET /empty", "text/html", b""),
    ):
        assert app.ask(request, user).from_app
        response = app.ask(request, user).has(429, {"Content-Type": content_type})
        # The applications for Lua send a body of their own.
        if LANGUAGE[stage.framework] != "lua":
            equal(response.body, body)


@scenario()
def an_error_keeps_its_own_content_type(stage: Stage) -> None:
    app = stage.app(stage.server(POLICY.replace("{text.type}", "text/html")))
    response = app.ask("GET /page").has(400, {})
    assert response.content_type.startswith("text/plain") and "html" not in response.content_type, response
