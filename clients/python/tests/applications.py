"""The applications of the scenarios, as clients/tests/README.md describes them. `app` runs this file."""

import asyncio
import functools
import json
import os
import socket
import sys
import time

import tollkeeper

METHODS = ["GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS"]
API, CERTS = os.environ.get("APP_API"), os.environ.get("APP_CERTS")
CLIENT = {
    "servers": os.environ.get("APP_SERVERS", "127.0.0.1:7440"),
    "timeout": int(os.environ.get("APP_TIMEOUT_MS") or 2000) / 1000,
    "token": os.environ.get("APP_TOKEN"),
    "token_file": os.environ.get("APP_TOKEN_FILE"),
    "tls": tollkeeper.certificates(CERTS) if CERTS else None,
}
if os.environ.get("APP_PREFER_LEADER") == "0":
    CLIENT["prefer_leader"] = False
SETTINGS = {
    **CLIENT,
    "api": API,
    "when_unavailable": os.environ.get("APP_WHEN_UNAVAILABLE") or "allow",
    "attributes": lambda request: json.loads(request.headers.get("X-Attributes", "{}")),
    "costs": lambda request: json.loads(request.headers.get("X-Costs", "{}")),
}
MOUNTS = int(os.environ.get("APP_MOUNTS", "1"))
if "APP_BODY" in os.environ:
    SETTINGS["attributes"] = lambda request: json.loads(request.body())


@functools.cache
def client():
    return tollkeeper.Client(**CLIENT, fail_fast=True)


def call(body):
    """Answers `POST /-/call`."""
    asked = json.loads(body)
    subject = API, asked.get("attributes", {}), asked.get("costs", {})
    try:
        if asked["op"] == "usage":
            return client().usage(*subject[:2])
        if asked["op"] == "reserve":
            reservation = client().reserve(*subject, at_least=asked.get("at_least", {}))
            if "prolong" in asked:
                reservation.prolong(asked["prolong"])
            reservation.settle(asked["settle"]) if "settle" in asked else reservation.cancel()
            return {"allowed": True, "granted": reservation.granted}
        answer = getattr(client(), asked["op"])(*subject, can_wait=asked.get("can_wait", False))
    except tollkeeper.Denied:
        return {"allowed": False, "granted": {}}
    except tollkeeper.Unavailable:
        return {"error": "unavailable"}
    except tollkeeper.Refused, ValueError:
        return {"error": "refused"}
    return {
        "allowed": answer.allowed,
        "binding": answer.binding_limit,
        "retry_after_ms": round(answer.retry_after * 1000),
        "delay_ms": round(answer.delay * 1000),
        "remaining": {name: numbers.remaining for name, numbers in answer.limits.items()},
    }


def orders(headers):
    """Returns the seconds to wait, the dots to stream, and the head of the response."""
    if headers.get("X-Fail"):
        raise RuntimeError("the request asked for a failure")
    hold, dots = int(headers.get("X-Hold-Ms", 0)) / 1000, int(headers.get("X-Stream-Ms", 0)) // 50
    return hold, dots, int(headers.get("X-Status", 200)), {"X-App": "1"}


def seen(request, session, key, body):
    answer = tollkeeper.answer_of(request)
    decision = None if answer is None else [answer.account, answer.tier, answer.remaining]
    return {"decision": decision, "session": session, "key": key, "body": body.decode()}


def captcha(make):
    return lambda request, answer: make(f"captcha {answer.binding_limit}") if "X-Captcha" in request.headers else None


def limited_wsgi(app, make):
    for _ in range(MOUNTS):
        app = tollkeeper.WSGIMiddleware(app, on_denied=captcha(make), **SETTINGS)
    return app


def stream(dots):
    for _ in range(dots):
        yield b"."
        time.sleep(0.05)
    yield b"ok"


def fastapi_app():
    from fastapi import FastAPI, Request
    from fastapi.responses import JSONResponse, PlainTextResponse, StreamingResponse
    from fastapi.security import HTTPBearer

    async def stream(dots):
        for _ in range(dots):
            yield b"."
            await asyncio.sleep(0.05)
        yield b"ok"

    async def from_body(request):
        return json.loads(await request.body())

    app = FastAPI(openapi_url=None, root_path=os.environ.get("APP_PREFIX", ""))
    own = {"on_denied": captcha(lambda text: PlainTextResponse(text, 418))}
    own |= {"attributes": from_body} if "APP_BODY" in os.environ else {}
    for _ in range(MOUNTS):
        app.add_middleware(tollkeeper.ASGIMiddleware, **SETTINGS | own)

    @app.post("/show/{name}/all")
    async def show(request: Request):
        bearer = await HTTPBearer(auto_error=False)(request)
        return seen(request, request.cookies.get("sid"), bearer and bearer.credentials, await request.body())

    @app.api_route("/{path:path}", methods=METHODS)
    async def answer(request: Request):
        hold, dots, status, headers = orders(request.headers)
        await asyncio.sleep(hold)
        return StreamingResponse(stream(dots), status, headers) if dots else PlainTextResponse("ok", status, headers)

    async def outer(scope, receive, send):
        if scope.get("path") != "/-/call":
            return await app(scope, receive, send)
        body = await Request(scope, receive).body()
        await JSONResponse(await asyncio.to_thread(call, body))(scope, receive, send)

    return outer


def flask_app():
    from flask import Flask, Response, request

    app = Flask(__name__, static_folder=None)
    app.wsgi_app = limited_wsgi(app.wsgi_app, lambda text: Response(text, 418))

    @app.post("/show/<name>/all")
    def show(name):
        key = request.authorization.token if request.authorization and request.authorization.type == "bearer" else None
        return seen(request, request.cookies.get("sid"), key, request.get_data())

    @app.before_request
    def answer():
        if request.endpoint == "show":
            return None
        hold, dots, status, headers = orders(request.headers)
        time.sleep(hold)
        return stream(dots) if dots else "ok", status, headers

    return app


def django_app():
    from django.conf import settings
    from django.core.wsgi import get_wsgi_application
    from django.http import HttpResponse, JsonResponse, StreamingHttpResponse
    from django.urls import path, re_path

    def show(request, name):
        words = request.headers.get("Authorization", "").split()
        key = words[1] if words[1:] and words[0].lower() == "bearer" else None
        return JsonResponse(seen(request, request.COOKIES.get("sid"), key, request.body))

    def answer(request):
        hold, dots, status, headers = orders(request.headers)
        time.sleep(hold)
        kind, body = (StreamingHttpResponse, stream(dots)) if dots else (HttpResponse, "ok")
        return kind(body, status=status, headers=headers)

    class Urls:
        urlpatterns = (path("show/<name>/all", show), re_path("", answer))

    settings.configure(
        ROOT_URLCONF=Urls,
        ALLOWED_HOSTS=["*"],
        MIDDLEWARE=["django.middleware.common.CommonMiddleware"],
        FORCE_SCRIPT_NAME=os.environ.get("APP_PREFIX"),
    )
    return limited_wsgi(get_wsgi_application(), lambda text: HttpResponse(text, status=418))


def serve_asgi(app, listener, announce):
    import uvicorn

    class Server(uvicorn.Server):
        async def startup(self, sockets):
            await super().startup(sockets)
            announce()

    Server(uvicorn.Config(app, log_level="warning", timeout_keep_alive=600, proxy_headers=False)).run([listener])


def serve_wsgi(app, listener, announce):
    """The application is loaded before the fork, as with `--preload`."""
    from gunicorn.app.base import BaseApplication

    def outer(environ, start_response):
        if environ["PATH_INFO"] != "/-/call":
            return app(environ, start_response)
        body = json.dumps(call(environ["wsgi.input"].read())).encode()
        start_response("200 OK", [("Content-Type", "application/json"), ("Content-Length", str(len(body)))])
        return [body]

    class Server(BaseApplication):
        def load_config(self):
            options = {"bind": f"fd://{listener.detach()}", "threads": 80, "loglevel": "warning", "keepalive": 600}
            options |= {"control_socket_disable": True, "post_worker_init": lambda _: announce()}
            options |= {"limit_request_field_size": 16384}
            for name, value in options.items():
                self.cfg.set(name, value)

        def load(self):
            return outer

    Server().run()


def main(framework):
    app = {"fastapi": fastapi_app, "flask": flask_app, "django": django_app}[framework]()
    listener = socket.socket(proto=socket.IPPROTO_TCP)
    listener.bind(("127.0.0.1", 0))
    listener.listen(2048)
    announce = functools.partial(print, "listening", listener.getsockname()[1], flush=True)
    (serve_asgi if framework == "fastapi" else serve_wsgi)(app, listener, announce)


if __name__ == "__main__":
    main(sys.argv[1])
