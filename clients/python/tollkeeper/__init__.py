"""A client for the Tollkeeper rate limiter.

Use `Client` in threads, and `AsyncClient` in asyncio. Below them, `connection` is one socket.
`requests` and `answers` are the protocol of `SPEC.md`, without I/O.
"""

from .answers import Answer, BadAnswer, Code, Error, Refused, Retry, State
from .blocking import Client, Reservation
from .client import AsyncClient, AsyncReservation, Denied, Unavailable
from .connection import certificates
from .requests import Inline, Kind

__all__ = [
    "Answer",
    "AsyncClient",
    "AsyncReservation",
    "BadAnswer",
    "Client",
    "Code",
    "Denied",
    "Error",
    "Inline",
    "Kind",
    "Refused",
    "Reservation",
    "Retry",
    "State",
    "Unavailable",
    "certificates",
]
