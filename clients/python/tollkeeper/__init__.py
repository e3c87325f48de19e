"""A client for the Tollkeeper rate limiter.

Use `Client` in threads, and `AsyncClient` in asyncio. Below them, `connection` is one socket.
`requests` and `answers` are the protocol of `SPEC.md`, without I/O. `old_names` serves programs
that were written against the first client.
"""

from . import old_names
from .answers import Answer, BadAnswer, Code, Error, Refused, Retry, State
from .blocking import Reservation
from .client import AsyncClient, AsyncReservation, Denied, Unavailable
from .connection import certificates
from .old_names import *  # noqa: F403
from .old_names import Client, Inline
from .requests import Kind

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
__all__ += old_names.__all__
