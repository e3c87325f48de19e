"""Permits of concurrency limits. The lease of `job` is an hour, so only a release frees it."""

import time

from caller import FOREVER, equal, together, until
from proxy import CHECK, Proxy
from stage import THREADED, FrozenServer, new_user, scenario


@scenario(shared=True)
def the_end_of_the_response_releases(stage):
    server, app = stage.usual()
    user = new_user()
    for line, more in [
        ("GET /job", {}),
        ("HEAD /job", {}),
        ("POST /job", {"body": "x" * 2000}),
        ("GET /job", {"status": 404}),
        ("GET /job", {"hold_ms": 50}),
        ("GET /job", {"stream_ms": 100}),
    ]:
        app.ask(line, user, **more).passed(1, more.get("status", 200))
        server.until_used(0, "job", user)


@scenario(shared=True)
def a_connection_that_stays_open_holds_no_permit(stage):
    server, app = stage.usual()
    user = new_user()
    with app.begin("GET /job", user) as caller:
        caller.answer().passed(1)
        server.until_used(0, "job", user)


@scenario(shared=True)
def an_error_releases(stage):
    server, app = stage.usual()
    user = new_user()
    for _ in range(3):
        equal(app.ask("GET /job", user, fail=1).status, 500)
        server.until_used(0, "job", user)
    equal(server.used("many", user), 3)


@scenario(shared=True)
def a_stream_holds_its_permit_until_the_caller_leaves(stage):
    server, app = stage.usual()
    user = new_user()
    callers = []
    for remaining in (1, 0):
        callers.append(app.begin("GET /job", user, stream_ms=FOREVER))
        callers[-1].head().passed(remaining)
        equal(callers[-1].response.read(3), b"...")
    app.ask("GET /job", user).denied().has(429, {"X-Limit": "job"})
    callers[0].leave()
    server.until_used(1, "job", user)
    equal(callers[1].response.read(3), b"...")
    equal(server.used("job", user), 1)
    callers[1].leave()
    server.until_used(0, "job", user)


@scenario(shared=True)
def a_caller_who_leaves_before_the_response_releases(stage):
    server, app = stage.usual()
    user = new_user()
    # A WSGI server or servlet container learns that the caller has left only when it writes.
    with app.begin("GET /job", user, hold_ms=500 if stage.framework in THREADED else FOREVER):
        server.until_used(1, "many", user)
    server.until_used(0, "job", user)


@scenario(shared=True)
def a_permit_is_held_while_the_application_works(stage):
    server, app = stage.usual()
    user = new_user()
    with app.begin("GET /job", user, hold_ms=FOREVER), app.begin("POST /job", user, hold_ms=FOREVER, body="x"):
        server.until_used(2, "job", user)
        for _ in range(5):
            app.ask("GET /job", user).denied()


@scenario(shared=True)
def callers_who_leave_at_once_leak_nothing(stage):
    server, app = stage.usual()
    users = [new_user() for _ in range(30)]
    together(len(users), lambda number: app.begin("GET /job", users[number], hold_ms=number).leave())
    app.ask("GET /job", new_user(), hold_ms=100).passed(1)
    for user in users:
        server.until_used(0, "job", user)


@scenario()
def a_caller_who_leaves_during_the_check_releases(stage):
    server = stage.server()
    proxy = Proxy(server)
    app, user = stage.app(proxy), new_user()
    app.until_decided()
    proxy.flowing.clear()
    with app.begin("GET /job", user, stream_ms=FOREVER):
        server.until_used(1, "job", user)
    # This gives the application time to notice. The outcome must be the same if it has not.
    time.sleep(0.3)
    proxy.flowing.set()
    server.until_used(0, "job", user)
    app.ask("GET /job", user).passed(1)


@scenario()
def a_permit_is_renewed_beyond_its_lease_until_the_process_dies(stage):
    server = FrozenServer(stage).start()
    app, user, lease = stage.app(server), new_user(), 600_000_000
    with app.begin("GET /brief", user, stream_ms=FOREVER) as caller:
        caller.head().passed(0)
        for _ in range(4):
            server.set_clock(server.now + lease * 2 // 3)
            until("the permit is renewed", lambda: server.counter("brief", user)["next_ns"] == lease)
        app.ask("GET /brief", user).denied()
        app.kill()
    server.set_clock(server.now + 2 * lease)
    server.until_used(0, "brief", user)


@scenario(client_only=True)
def a_permit_outlives_its_connection(stage):
    server = stage.server()
    proxy = Proxy(server)
    app, user = stage.app(proxy), new_user()
    with app.begin("GET /job", user, stream_ms=FOREVER) as caller:
        caller.head().passed(1)
        cut = proxy.spoil_next(CHECK)
        app.ask("GET /three", user).passed(2)
        assert cut.is_set()
        equal(server.used("job", user), 1)
    server.until_used(0, "job", user)
