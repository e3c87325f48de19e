"""A client for the Tollkeeper rate limiter.

Use `Client` in threads, and `AsyncClient` in asyncio. Below them, `connection` is one socket.
`asgi` and `wsgi` are the middleware, and `gate` is what both do with a request.
`django` is the middleware for Django's settings. `routes` limits single routes of FastAPI, Flask and Django.
`requests` and `answers` are the protocol of `SPEC.md`, without I/O.
"""

from .answers import Answer, BadAnswer, Code, Error, Refused, Retry, State
from .asgi import ASGIMiddleware
from .blocking import Client, Reservation
from .client import AsyncClient, AsyncReservation, Denied, Unavailable
from .credentials import certificates
from .gate import answer_of
from .incoming import HTTPRequest
from .requests import Inline, Kind
from .wsgi import WSGIMiddleware

__all__ = [
    "ASGIMiddleware",
    "Answer",
    "AsyncClient",
    "AsyncReservation",
    "BadAnswer",
    "Client",
    "Code",
    "Denied",
    "Error",
    "HTTPRequest",
    "Inline",
    "Kind",
    "Refused",
    "Reservation",
    "Retry",
    "State",
    "Unavailable",
    "WSGIMiddleware",
    "answer_of",
    "certificates",
]
