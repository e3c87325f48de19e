"""The `Middleware` class for Django's `MIDDLEWARE` setting.

The class is imported lazily, so that tools can import this package without Django installed.
"""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from .middleware import Middleware

__all__ = ["Middleware"]


def __getattr__(name: str) -> object:
    if name != "Middleware":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from .middleware import Middleware

    return Middleware
