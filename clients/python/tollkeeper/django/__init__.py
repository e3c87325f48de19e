"""`Middleware` for Django's settings. Only its use imports Django, so tools can import this package without it."""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from .middleware import Middleware

__all__ = ["Middleware"]


def __getattr__(name: str) -> object:
    if name != "Middleware":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from .middleware import Middleware

    return Middleware
