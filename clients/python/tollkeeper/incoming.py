"""The incoming HTTP request, as seen by the `attributes` and `costs` callbacks."""

import re
from collections.abc import Iterable, Iterator, Mapping, MutableMapping
from typing import Any

from .body import BODY_BYTES_MAX, Receive
from .paths import Readings
from .requests import PART_BYTES_MAX

# The slots for the raw request parts from which a policy can extract attributes.
_PARTS = frozenset(("@query", "@cookie", "@host", "@authorization"))
# The placeholder for a part that is too long. The server rejects the request only if a limit needs the part.
_UNREADABLE = b"(unreadable value)"
# Characters at which the server would decode, truncate or split a path.
_SPECIAL = re.compile(rb"[%?#;\\]")
# An escaped `;` at which the server may safely truncate a segment, because the text before the `;` is still an ordinary
# segment.
_PARAMETERS = re.compile(rb"(/(?!\.{0,2}%3B)[^/]*?)%3B")
_DOT_SEGMENT = re.compile(rb"/(\.|%2[eE]){1,2}(?=/|\Z)")
_FORWARDED = (b"x-forwarded-for", b"forwarded", b"x-real-ip")
_FORWARDED_KEYS = ("HTTP_X_FORWARDED_FOR", "HTTP_FORWARDED", "HTTP_X_REAL_IP")
_BETWEEN_ADDRESSES = re.compile(r'[\s,;="\[\]]+')


class Headers(Mapping[str, str]):
    """A read-only, case-insensitive mapping of request headers.

    For a repeated header, the value is the one that the web framework exposes.
    """

    def __init__(self, fields: Iterable[tuple[bytes, bytes]]) -> None:
        self._fields = list(fields)

    def __getitem__(self, name: str) -> str:
        wanted = name.lower().encode()
        for known, value in self._fields:
            if known.lower() == wanted:
                return value.decode("utf-8", "surrogateescape")
        raise KeyError(wanted)

    def __iter__(self) -> Iterator[str]:
        return iter({name.lower().decode("latin-1"): None for name, _ in reversed(self._fields)})

    def __len__(self) -> int:
        return len({name.lower() for name, _ in self._fields})


class HTTPRequest:
    """The request that the middleware passes to the `attributes`, `costs` and `on_denied` callbacks.

    `scope` is the ASGI scope or WSGI environ, `method` is the HTTP method, and `ip` is the caller's address, if known.
    Data that `attributes` or `costs` reads from `wsgi.input` (WSGI) or `receive` (ASGI) is buffered, so the application
    still receives the whole body.
    """

    def __init__(
        self, scope: MutableMapping[str, Any], method: str, path: bytes, ip: str | None, readings: Readings = None
    ) -> None:
        self.scope, self.method, self.ip = scope, method, ip
        self.receive: Receive | None = None
        self._path, self._readings = path, readings
        self._headers: Headers | None = None
        self._body: bytes | None = None

    @property
    def path(self) -> str:
        """The full, percent-decoded path, without the query string."""
        return self._path.decode(errors="replace")

    @property
    def headers(self) -> Headers:
        """The request headers, with case-insensitive names."""
        if self._headers is None:
            self._headers = Headers(_fields(self.scope) if "REQUEST_METHOD" in self.scope else self.scope["headers"])
        return self._headers

    def body(self) -> Any:
        """Return the whole request body as bytes. Under ASGI, await the result."""
        if self.receive:
            return self._received(self.receive)
        if self._body is None:
            length = str(self.scope.get("CONTENT_LENGTH", ""))
            unknown = BODY_BYTES_MAX + 1 if self.scope.get("wsgi.input_terminated") else 0
            self._body = self.scope["wsgi.input"].read(int(length) if length.isdecimal() else unknown)
        return self._body

    def attributes(self) -> dict[str, Any]:
        """Return the attributes that the middleware sends by default: `method`, `path` and `ip`."""
        return {"method": self.method, "path": sendable_path(self._path), "ip": self.ip or None}

    async def _received(self, receive: Receive) -> bytes:
        if self._body is None:
            chunks, has_more = [], self.scope["type"] == "http"
            while has_more:
                message = await receive()
                chunks.append(message.get("body", b""))
                has_more = message.get("more_body", False)
            self._body = b"".join(chunks)
        return self._body


def sendable_path(path: bytes) -> bytes:
    """Escape a path that the framework has decoded, so that the server treats characters such as `?` as literals."""
    if _SPECIAL.search(path):
        return _PARAMETERS.sub(rb"\1;", _SPECIAL.sub(lambda found: b"%%%02X" % ord(found[0]), path))
    return path or b"/"


def is_from_untrusted_proxy(scope: Mapping[str, Any], ip: str) -> bool:
    """Return whether the request has forwarding headers that do not list `ip`, the address from the web server."""
    if "REQUEST_METHOD" in scope:
        named = [scope[key] for key in _FORWARDED_KEYS if key in scope]
    else:
        named = [value.decode("latin-1") for name, value in scope["headers"] if name in _FORWARDED]
    if not named:
        return False
    ip, words = ip.removeprefix("::ffff:"), _BETWEEN_ADDRESSES.split(",".join(named).replace("::ffff:", ""))
    return not any(word == ip or word.startswith(f"{ip}:") for word in words)


def add_parts(attributes: dict[str, Any], scope: Mapping[str, Any], slots: Iterable[str]) -> None:
    """Add each request part that `slots` names (query, cookie, host, authorization), unless already present."""
    for slot in _PARTS.intersection(slots):
        if slot not in attributes and (part := _part(scope, slot[1:])):
            attributes[slot] = part if len(part) <= PART_BYTES_MAX else _UNREADABLE


def dots_as_text(path: object) -> bytes | None:
    """Return `path` with its `.` and `..` segments made literal, or None if there are no such segments.

    The server resolves dot segments, whereas an application's router may match them as path parameters. The server
    interprets the returned path as such a router does.
    """
    if not isinstance(path, (str, bytes)):
        return None
    path = path.encode(errors="replace") if isinstance(path, str) else path
    return _DOT_SEGMENT.sub(b"/...", path) if _DOT_SEGMENT.search(path) else None


def _part(scope: Mapping[str, Any], name: str) -> bytes:
    """Return one raw request part. Like web frameworks, use the web server's name if `Host` is missing."""
    if "REQUEST_METHOD" in scope:
        text = scope.get("QUERY_STRING" if name == "query" else f"HTTP_{name.upper()}", "")
        return wsgi_bytes(scope.get("SERVER_NAME", "") if name == "host" and not text else text)
    if name == "query":
        query = scope.get("query_string", b"")  # Django's async test client passes a str.
        return query.encode() if isinstance(query, str) else bytes(query)
    header = name.encode()
    values = [value for key, value in scope["headers"] if key.lower() == header]
    if name == "host" and not values and scope.get("server"):
        values = [scope["server"][0].encode()]
    return (b"; " if name == "cookie" else b",").join(values)


def _fields(environ: Mapping[str, Any]) -> Iterator[tuple[bytes, bytes]]:
    for key, value in environ.items():
        if key.startswith("HTTP_") or (key in ("CONTENT_TYPE", "CONTENT_LENGTH") and value):
            yield key.removeprefix("HTTP_").replace("_", "-").encode("latin-1"), wsgi_bytes(value)


def wsgi_bytes(text: str) -> bytes:
    """Convert a Latin-1 WSGI string to bytes. Fall back to UTF-8, because test clients may pass other text."""
    try:
        return text.encode("latin-1")
    except UnicodeEncodeError:
        return text.encode(errors="replace")
