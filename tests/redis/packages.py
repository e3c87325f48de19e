"""Sends the same requests through real limiters, on redis-server and on Tollkeeper.

Statuses, bodies and headers must be equal. Times may differ by as long as the test has run.
"""
import json
import time

import flask
import flask_limiter
import httpx
import slowapi
from starlette.applications import Starlette
from starlette.responses import PlainTextResponse
from starlette.testclient import TestClient

import traefik
from servers import *


def ask(name, client):
    responses = [client.get("/", headers={"user": f"{name}{index % 3}"}) for index in range(30)]
    return {name: [{"status": of.status_code, "body": of.text, **dict(of.headers)} for of in responses]}


def seen_with(port):
    seen = json.loads(subprocess.check_output(["node", HERE / "apps.cjs", str(port)], timeout=120))
    for strategy in "fixed-window", "moving-window", "sliding-window-counter":
        options = {"storage_uri": f"redis://127.0.0.1:{port}", "strategy": strategy, "headers_enabled": True}
        app = flask.Flask("test")
        limiter = flask_limiter.Limiter(lambda: flask.request.headers["user"], app=app, **options)
        app.get("/")(limiter.limit("5/hour")(lambda: "ok"))
        seen |= ask(f"Flask-Limiter, {strategy}", app.test_client())

        app = Starlette(exception_handlers={429: slowapi._rate_limit_exceeded_handler})
        app.state.limiter = slowapi.Limiter(lambda request: request.headers["user"], **options)
        app.add_route("/", app.state.limiter.limit("5/hour")(lambda request: PlainTextResponse("ok")))
        seen |= ask(f"slowapi, {strategy}", TestClient(app))
    if TRAEFIK.exists():
        seen |= ask("Traefik", httpx.Client(base_url=traefik.start([port], 1, 5), trust_env=False))
    return seen


began = time.monotonic()
expected, found = seen_with(Redis().port), seen_with(Tollkeeper().port)
slack = time.monotonic() - began + 2
for name in expected:
    for one, other in zip(expected[name], found[name], strict=True):
        assert one.keys() == other.keys(), (name, one, other)
        # Traefik's `x-retry-in` is `retry-after` in words.
        for field in one.keys() - {"date", "x-retry-in"}:
            if "reset" in field.lower() or "retry" in field.lower():
                apart = abs(float(one[field]) - float(other[field]))
                # In the first millisecond of a sliding window, the package `limits` reports its start as its end.
                assert (min(apart, abs(apart - 3600)) if "sliding" in name else apart) <= slack, (name, one, other)
            else:
                assert one[field] == other[field], (name, field, one, other)
    statuses = [of["status"] for of in found[name]]
    assert set(statuses) == {200, 429}, (name, found[name])
    print(f"{len(statuses)} equal answers, {statuses.count(429)} of them denials: {name}")
if not TRAEFIK.exists():
    print("SKIPPED Traefik: it is not installed")
