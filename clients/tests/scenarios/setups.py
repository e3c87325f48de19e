"""Settings, TLS, tokens, and policies that change."""

import shutil
import time

from caller import Caller, equal, together, until
from proxy import Proxy
from stage import POLICY, App, Port, Server, Stage, new_user, scenario

NOT_RUST = ("node", "go", "python", "java")


def add_principal(server, name, *flags):
    """Returns its token. From the first principal on, clients without a name have no rights."""
    if not server.status("/v1/principals")["principals"]:
        server.command("principal", "add", "operator", "--rights", "all")
    return server.command("principal", "add", name, *flags)


def is_refused(app):
    app.ask("GET /three", new_user()).refused(500)
    app.ask("GET /three", new_user()).refused(500)
    equal(app.call("check", "/three", new_user()), {"error": "refused"})
    app.until_warned()


@scenario(client_only=True)
def wrong_settings_are_an_error_at_the_start(stage):
    address = Port()
    for wrong in ({"api": ""}, {"servers": "127.0.0.1:port"}, {"certs": stage.directory / "none"}):
        app = App(stage, [address], **wrong)
        assert not app.port, f"the application started with {wrong}"
        assert app.child.returncode != 0 and app.log(), f"the application did not say what is wrong with {wrong}"


@scenario(client_only=True)
def a_class_is_named_after_its_api(stage):
    server = stage.server()
    app = stage.app(server, api="shop/basket")
    app.ask("GET /basket/1", new_user()).passed(6)
    is_refused(stage.app(server, api="shop/nowhere"))


@scenario()
def an_unknown_api_gets_500_until_the_policy_has_it(stage):
    server = stage.server()
    app = stage.app(server, api="nowhere", when_unavailable="allow")
    is_refused(app)
    app.until_warned("nowhere")
    server.reload(POLICY.replace("api.quick", "api.nowhere"))
    app.until_decided()


@scenario(client_only=True)
def a_token_gives_its_rights(stage):
    server = stage.server()
    app, user = stage.app(server, token=add_principal(server, "gateway")), new_user()
    app.ask("GET /job", user).passed(1)
    server.until_used(0, "job", user)
    equal(app.call("peek", "/three", user)["remaining"], {"three": 3})


@scenario(client_only=True)
def a_wrong_token_or_a_missing_right_gets_500(stage):
    server = stage.server()
    weak, foreign = add_principal(server, "weak", "--rights", "peek"), add_principal(server, "other", "--api", "quick")
    # The wrong token is last, because the server then delays all tokens.
    for token in (None, weak, foreign, "a-wrong-token-of-some-length"):
        app = stage.app(server, token=token)
        is_refused(app)
        assert not token or token not in app.log(), "the token is in the log"
        app.kill()


@scenario(client_only=True, languages=NOT_RUST)
def a_wrong_token_gets_500_although_its_rejection_outlasts_the_timeout(stage: Stage) -> None:
    server = stage.server()
    server.command("principal", "add", "operator", "--rights", "all")
    slow = Proxy(server)
    # The rejection arrives between two probes of the circuit breaker.
    slow.on_request = lambda _: time.sleep(0.28)
    app = stage.app(slow, token="a-wrong-token-of-some-length", timeout_ms=10)
    until("the client has been rejected twice", lambda: slow.connections >= 3)
    app.ask("GET /three", new_user()).refused(500)


@scenario(client_only=True, languages=NOT_RUST)
def a_token_is_replaced_while_its_connection_is_open(stage):
    server, token, user = stage.server(), stage.directory / "token", new_user()
    token.write_text(add_principal(server, "gateway"))
    app = stage.app(server, token_file=token)
    app.ask("GET /three", user).passed(2)
    token.write_text(add_principal(server, "gateway"))
    app.ask("GET /three", user).passed(1)
    # This time, the file is updated only after a request has failed.
    third = add_principal(server, "gateway")
    app.ask("GET /three", user).refused(500)
    token.write_text(third)
    app.ask("GET /three", user).passed(0)


@scenario(client_only=True, languages=("node", "go", "python"))
def concurrent_requests_are_counted_once_after_a_token_is_replaced(stage: Stage) -> None:
    server, token, user = stage.server(), stage.directory / "token", new_user()
    token.write_text(add_principal(server, "gateway"))
    slow = Proxy(server)
    app = stage.app(slow, token_file=token)
    app.ask("GET /hundred", user).passed(99)
    token.write_text(add_principal(server, "gateway"))
    # The delay keeps several requests in flight on the old connection.
    slow.on_request = lambda _: time.sleep(0.01)
    together(20, lambda _: app.ask("GET /hundred", user).has(200, {"X-Limit": "hundred"}))
    equal(server.used("hundred", user), 21)


def tls_server(stage, host, address=None):
    """A server at this address, with a certificate for 127.0.0.1."""
    for words in (["ca"], ["node", "127.0.0.1"], ["client", "gateway"]):
        stage.command("cert", *words)
    server = Server(stage, flags=["--tls", stage.directory / "node"])
    server.address = address or Port(host)
    return server.start()


def does_not_trust(server, app):
    user = new_user()
    app.ask("GET /three", user).refused(500)
    equal(server.used("three", user), 0)
    is_refused(app)


@scenario(client_only=True)
def a_certificate_names_the_client(stage):
    server = tls_server(stage, "127.0.0.1")
    add_principal(server, "gateway", "--certificate")
    app, user = stage.app(server, certs=stage.directory / "gateway"), new_user()
    together(20, lambda _: app.ask("GET /hundred", user).has(200, {"X-Limit": "hundred"}))
    equal(server.used("hundred", user), 20)
    # This client trusts the server, but has its certificate from another CA.
    stage.command("cert", "ca", "--ca", "other")
    stage.command("cert", "client", "stranger", "--ca", "other")
    shutil.copy(stage.directory / "gateway/ca.crt", stage.directory / "stranger")
    does_not_trust(server, stage.app(server, certs=stage.directory / "stranger"))
    # This client has a certificate that the server takes, but trusts another CA.
    (stage.directory / "other/ca.crt").replace(stage.directory / "gateway/ca.crt")
    does_not_trust(server, stage.app(server, certs=stage.directory / "gateway"))


@scenario(client_only=True)
def renewed_certificates_and_tokens_are_used_from_the_next_connection_on(stage):
    server, token = tls_server(stage, "127.0.0.1"), stage.directory / "token"
    token.write_text(add_principal(server, "old") + "\n")
    app = stage.app(server, certs=stage.directory / "gateway", token_file=token)
    app.ask("GET /three", new_user()).passed(2)
    # In the middle of a renewal the files do not fit, and the old ones must stay in use.
    (stage.directory / "gateway/tls.key").write_text("half a key")
    server.kill()
    server = Server(stage, flags=server.flags)
    server.address = app.targets[0].address
    token.write_text(add_principal(server.start(), "second"))
    app.until_decided()
    app.until_warned("old")
    # Now the CA is new too, so nothing that the application has read before works.
    server.kill()
    for folder in ("ca", "node", "gateway"):
        shutil.rmtree(stage.directory / folder)
    server = tls_server(stage, "127.0.0.1", server.address)
    token.write_text(add_principal(server, "third"))
    until("the new token is in use", lambda: app.ask("GET /three", new_user()).headers.get("x-remaining") == "2")


@scenario(client_only=True)
def a_certificate_for_another_host_is_not_trusted(stage):
    server = tls_server(stage, "127.0.0.2")
    does_not_trust(server, stage.app(server, certs=stage.directory / "gateway"))
    # That is no reason to refuse requests while another node is trusted.
    trusted = Server(stage, flags=server.flags).start()
    stage.app(server, trusted, certs=stage.directory / "gateway").ask("GET /three", new_user()).passed(2)


@scenario()
def a_proxy_that_counts_as_the_caller_is_warned_of_once(stage):
    _, app = stage.usual()
    for headers in ({}, {"X-Forwarded-For": "192.0.2.1, 127.0.0.1"}):
        app.ask("GET /address", new_user(), headers=headers).passed(99)
    app.ask("GET /address", new_user() | {"ip": "192.0.2.1"}, headers={"X-Forwarded-For": "192.0.2.1"}).passed(99)
    equal(app.warnings(), [])
    for name in ("X-Forwarded-For", "X-Real-Ip", "X-Forwarded-For"):
        app.ask("GET /address", new_user(), headers={name: "192.0.2.1"}).passed(99)
    equal(len(app.until_warned("proxy")), 1)


@scenario()
def middleware_that_is_mounted_twice_counts_once_and_says_so(stage):
    app, user = stage.app(stage.server(), mounts=2), new_user()
    for remaining in (2, 1, 0):
        app.ask("GET /three", user).passed(remaining)
    app.ask("GET /three", user).denied()
    equal(len(app.until_warned("twice")), 1)


BEFORE = """schema = 1
[api.shop]
limit.many = { per = ["user"], meter = "tokens", bucket = "1/day burst 100000" }
headers.always.X-Remaining = "{many.remaining}"
"""
# An attribute, a meter, a limit and a header come before the old ones, and reports begin to count.
AFTER = f"""{BEFORE}
limit.area = {{ per = ["area"], meter = "bytes", bucket = "1/day burst 100000" }}
limit.login = {{ on = "/login", per = ["user"], bucket = "1/week burst 1", charge = {{ status = "401" }} }}
headers.always.A-Area = "{{area.remaining}}"
"""


@scenario()
def nobody_notices_a_policy_with_a_new_layout(stage):
    server = stage.server(BEFORE)
    app, user, costs = stage.app(server), new_user() | {"area": "north"}, {"tokens": 2, "bytes": 5}
    app.ask("GET /", user, costs=costs).passed(99_998)
    server.reload(AFTER)
    app.ask("GET /", user, costs=costs).passed(99_996).has(200, {"A-Area": "99995"})
    app.ask("GET /login", user, status=401).passed(99_996, 401)
    app.ask("GET /login", user).has(429, {"X-App": None})
    reloaded = []

    def visit(number):
        if number == 0:
            try:
                for policy in (BEFORE, AFTER):
                    server.reload(policy)
                    app.ask("GET /", user, costs={"tokens": 0}).has(200, {"X-App": "1"})
            finally:
                reloaded.append(True)
            return 0
        with Caller(app.port) as caller:
            sent = 0
            while not reloaded:
                response = caller.ask("GET /", user, costs=costs)
                assert response.from_app and int(response.headers["x-remaining"]) % 2 == 0, response
                sent += 1
            return sent

    sent = sum(together(6, visit))
    equal(server.used("many", user), 4 + 2 * sent)
