"""A decorator that rate-limits individual Flask views. See the package's README for an example."""

import functools
from collections.abc import Callable
from typing import Any

import flask

from ..answers import Answer
from ..requests import Amounts, Attributes
from ..wsgi import Passage, WSGIMiddleware, as_text

View = Callable[..., Any]

_PASSAGES = "tollkeeper.passages"


def limit(
    api: str,
    *,
    attributes: Callable[[flask.Request], Attributes] | None = None,
    costs: Callable[[flask.Request], Amounts] | None = None,
    on_denied: Callable[[flask.Request, Answer], Any] | None = None,
    **settings: Any,
) -> Callable[[View], View]:
    """Return a decorator that applies the limits of `api` to a Flask view.

    The callbacks receive Flask's request, and `on_denied` may return any value that a view can return. `settings` are
    passed to `WSGIMiddleware`. Views that use the same decorator object share one connection.
    """
    middleware = WSGIMiddleware(lambda *_: (), api, **settings)

    def decorate(view: View) -> View:
        @functools.wraps(view)
        def limited(*arguments: Any, **named: Any) -> Any:
            request = flask.request
            given, amounts = attributes(request) if attributes else None, costs(request) if costs else None
            passage = middleware._admit(middleware._request(request.environ), given, amounts)
            verdict = passage.verdict
            if verdict.passes:
                request.environ.setdefault(_PASSAGES, []).append(passage)
                flask.after_this_request(functools.partial(_follow, passage))
                return flask.current_app.ensure_sync(view)(*arguments, **named)
            own = on_denied(request, answer) if on_denied and (answer := verdict.answer) is not None else None
            if own is not None:
                return _follow(passage, flask.make_response(own))
            denial = flask.Response(verdict.body, verdict.status)
            denial.headers.clear()
            denial.headers.extend(as_text(verdict.headers))
            return denial

        return limited

    return decorate


def _follow(passage: Passage, response: flask.Response) -> flask.Response:
    """Add the policy's headers to the response of a view or error handler, and report the status."""
    response.headers.extend(passage.headers_beside(response.headers.keys()))
    passage.report(response.status_code)
    # Werkzeug does not close a response that has `direct_passthrough` set.
    if response.is_streamed and not response.direct_passthrough:
        flask.request.environ[_PASSAGES] = [each for each in _passages() if each is not passage]
        response.call_on_close(lambda: passage.end(response.status_code))
    return response


def _passages() -> list[Passage]:
    return list(flask.request.environ.get(_PASSAGES, ()))


def _end(*_: object, **__: object) -> None:
    """Finish the request's checks. Report 500 if there was no response, as after an exception in debug mode."""
    for passage in _passages():
        passage.end(500)


flask.request_tearing_down.connect(_end)
