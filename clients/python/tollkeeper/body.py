"""Lets the functions for attributes and costs read the body, and keeps it for the application."""

from __future__ import annotations

import io
from collections.abc import Awaitable, Callable, MutableMapping
from typing import Any

# The most that the functions can read. A caller who sends them more gets 413.
BODY_BYTES_MAX = 16 * 2**20
# What a message counts for besides its body, so that empty ones are bounded too.
MESSAGE_BYTES = 256

Message = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Message]]


class BodyTooLarge(BaseException):
    """It is no `Exception`, because parsers of forms would take that for an empty form."""


class KeptInput(io.IOBase):
    """Stands for `wsgi.input`. After `rewind`, it gives again what has been read."""

    def __init__(self, source: Any) -> None:
        self.source, self.keeps, self._kept = source, True, io.BytesIO()

    def rewind(self) -> bool:
        """Returns whether anything has been read."""
        length = self._kept.seek(0, io.SEEK_END)
        self._kept.seek(0)
        return length > 0

    def readable(self) -> bool:
        return True

    def read(self, size: int | None = -1) -> bytes:
        return self._with_more(self._kept.read(size), size, self.source.read)

    def readline(self, size: int | None = -1, /) -> bytes:
        line = self._kept.readline(size)
        return line if line.endswith(b"\n") else self._with_more(line, size, self.source.readline)

    def _with_more(self, known: bytes, size: int | None, read: Callable[..., bytes]) -> bytes:
        missing = None if size is None or size < 0 else size - len(known)
        if missing == 0:
            return known
        if not self.keeps:
            return known + (read() if missing is None else read(missing))
        room = BODY_BYTES_MAX - self._kept.tell()
        more = read(min(missing or room + 1, room + 1))
        if len(more) > room:
            raise BodyTooLarge
        self._kept.write(more)
        return known + more


class KeptMessages:
    """The same for the `receive` of ASGI."""

    def __init__(self, receive: Receive) -> None:
        self.keeps, self._receive = True, receive
        self._kept: list[Message] = []
        self._next = self._bytes = 0

    def rewind(self) -> bool:
        self._next = 0
        return bool(self._kept)

    async def receive(self) -> Message:
        if self._next == len(self._kept):
            message = await self._receive()
            if not self.keeps:
                return message
            self._kept.append(message)
            self._bytes += size_of(message)
            if self._bytes > BODY_BYTES_MAX:
                raise BodyTooLarge
        self._next += 1
        return self._kept[self._next - 1]


def size_of(message: Message) -> int:
    return MESSAGE_BYTES + len(message.get("body") or message.get("bytes") or message.get("text") or "")
