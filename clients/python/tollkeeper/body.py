"""Request body buffering, so that the `attributes` and `costs` callbacks can read a body without consuming it."""

import io
from collections.abc import Awaitable, Callable, MutableMapping
from typing import Any

# The maximum number of bytes that the callbacks can read. Reading more results in a 413 response.
BODY_BYTES_MAX = 16 * 2**20
# The overhead counted for each message, so that the number of empty messages is also bounded.
MESSAGE_BYTES = 256

Message = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Message]]


class BodyTooLarge(BaseException):
    """A callback read more than `BODY_BYTES_MAX` bytes of the request body.

    This class does not derive from `Exception`, because form parsers would catch the error and return an empty form.
    """


class KeptInput(io.IOBase):
    """A wrapper for `wsgi.input` that buffers the data read, and replays the data after `rewind`."""

    def __init__(self, source: Any) -> None:
        self.source, self.keeps, self._kept = source, True, io.BytesIO()

    def rewind(self) -> bool:
        """Return to the start of the body, and return whether any data is buffered."""
        length = self._kept.seek(0, io.SEEK_END)
        self._kept.seek(0)
        return length > 0

    def readable(self) -> bool:
        """Return True: the stream is always readable."""
        return True

    def read(self, size: int | None = -1) -> bytes:
        """Read up to `size` bytes, or the rest of the body if `size` is negative or None."""
        return self._with_more(self._kept.read(size), size, self.source.read)

    def readline(self, size: int | None = -1, /) -> bytes:
        """Read one line, of at most `size` bytes if `size` is given."""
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
    """A wrapper for ASGI's `receive` that buffers the messages read, and replays the messages after `rewind`."""

    def __init__(self, receive: Receive) -> None:
        self.keeps, self._receive = True, receive
        self._kept: list[Message] = []
        self._next = self._bytes = 0

    def rewind(self) -> bool:
        """Return to the first message, and return whether any messages are buffered."""
        self._next = 0
        return bool(self._kept)

    async def receive(self) -> Message:
        """Return the next buffered message, or else receive a new message."""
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
    """Estimate the memory that `message` occupies, in bytes."""
    return MESSAGE_BYTES + len(message.get("body") or message.get("bytes") or message.get("text") or "")
