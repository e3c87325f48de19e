"""Determination of the path by which an application routes a request. No I/O.

In some setups, the caller controls whether the path includes a prefix. Such a request has two candidate paths
(`Readings`): the route alone, and the prefix followed by the route. The candidates are the same however the caller
writes the path, and the policy may match either one.
"""

import os
import sys
from collections.abc import Mapping
from typing import Any

from .answers import Answer

Readings = tuple[bytes, bytes] | None


def of_asgi(scope: Mapping[str, Any], own_root: str) -> tuple[bytes, Readings]:
    """Return the path of an ASGI request, and the two candidate paths if the prefix is ambiguous.

    `own_root` is the `root_path` that the application will set in the scope.
    """
    # Starlette's routes also match a path with a trailing newline, and match with or without the root path.
    sent: str = scope["path"].removesuffix("\n")
    if not (own_root or scope.get("root_path") or "django.conf" in sys.modules):
        return sent.encode("utf-8", "replace"), None
    root: str = scope.get("root_path", "").rstrip("/")
    path = sent if not root or _is_below(sent, root) else root + sent
    prefix, readings = (own_root or forced_script_name()).rstrip("/"), None
    if prefix and not _is_below(root, prefix):
        route = sent.removeprefix(prefix) if _is_below(sent, prefix) else sent
        readings = route.encode(errors="replace"), (prefix + route).encode(errors="replace")
    return path.encode(errors="replace"), readings


def of_wsgi(environ: Mapping[str, Any], prefix: bytes, route: bytes) -> tuple[bytes, Readings]:
    """Return the path of a WSGI request, and the two candidate paths if the prefix is ambiguous.

    Gunicorn lets a `SCRIPT_NAME` request header override the prefix from the environment variable of that name.
    """
    header = environ.get("HTTP_SCRIPT_NAME")
    if header is None:
        return prefix + route, None
    usual = os.fsencode(os.environ.get("SCRIPT_NAME", ""))
    below = prefix.removeprefix(header.encode("latin-1", errors="replace")) + route
    own = usual + b"/" + below.removeprefix(b"/")
    return prefix + route, None if own == prefix + route else (own, prefix + route)


def forced_script_name() -> str:
    """Return Django's `FORCE_SCRIPT_NAME`, or an empty string if the setting is unset or Django is not loaded."""
    settings = getattr(sys.modules.get("django.conf"), "settings", None)
    return (settings is not None and settings.configured and settings.FORCE_SCRIPT_NAME) or ""


def is_stricter(one: Answer | None, other: Answer | None) -> bool:
    """Return whether the peek result `one` is stricter than `other`. None means that an attribute was missing."""
    if other is None or _is_forbidden(other):
        return False
    if one is None or _is_forbidden(one):
        return True
    quotas, others = ({name: numbers.limit for name, numbers in each.limits.items()} for each in (one, other))
    return quotas != others and all(name in quotas and quotas[name] <= quota for name, quota in others.items())


def _is_forbidden(answer: Answer) -> bool:
    return not answer.allowed and not answer.limits


def _is_below(path: str, prefix: str) -> bool:
    return f"{path}/".startswith(f"{prefix}/")
