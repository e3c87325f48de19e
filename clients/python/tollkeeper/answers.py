"""What the server answers, and how it is read. No I/O. Durations are in seconds."""

import functools
import struct
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Any, TypeVar

SECOND = 1_000_000_000
NO_SUCH_TIME = 2**64 - 1
NO_LIMIT, NO_BODY, MEMORY_POSITION, LOCAL_POSITION = 0xFFFF, 0xFFFFFFFF, 0xFFFFFFFF, 0xFFFFFFFE
NUMBERS, RENDERED = 0x0001, 0x0002
UNMATCHED, FAILED_OPEN, PERMIT, RESERVATION, SUBJECT = 0x0100, 0x0200, 0x0800, 0x1000, 0x4000
WAITING = 0x2000
_KEY_SLOT, _SELECT_SLOT, _ENFORCE_MODE = 2, 3, 1
_TOO_SHORT = "an answer ends within a field"

E = TypeVar("E", bound=IntEnum)


class Code(IntEnum):
    """Why the server refused a request. Section 7 of `SPEC.md` explains each code."""

    BAD_FRAME = 0x0101
    UNSUPPORTED_VERSION = 0x0102
    UNSUPPORTED_OP = 0x0103
    UNSUPPORTED_FLAG = 0x0104
    TOO_LARGE = 0x0105
    TOO_MANY_ITEMS = 0x0106
    TIMED_OUT = 0x0107
    UNKNOWN_API = 0x0108
    UNKNOWN_CLASS = 0x0109
    UNKNOWN_HANDLE = 0x010A
    STALE_HANDLE = 0x010B
    BAD_ATTRIBUTE = 0x010C
    BAD_LIMIT = 0x010D
    BAD_COST = 0x010E
    DEADLINE_EXCEEDED = 0x010F
    UNKNOWN_OUTCOME = 0x0110
    UNKNOWN_SESSION = 0x0111
    STALE_SEQUENCE = 0x0112
    RESERVATION_ENDED = 0x0113
    UNAUTHENTICATED = 0x0201
    FORBIDDEN = 0x0202
    TABLE_FULL = 0x0203
    OVERLOADED = 0x0204
    SHUTTING_DOWN = 0x0205
    NO_QUORUM = 0x0206
    NOT_LEADER = 0x0207
    DISK_FULL = 0x0208
    INTERNAL = 0x0301


class Retry(IntEnum):
    """Whether waiting helps a denied request."""

    NONE = 0
    AFTER = 1
    NEVER = 2
    ON_OTHERS = 3


class State(IntEnum):
    """What became of a reservation."""

    OPEN = 1
    DENIED = 2  # It is still open, but more does not fit.
    CLOSED = 3
    EXPIRED = 4  # The lease had ended. A settlement counts all the same.
    UNKNOWN = 5  # It was closed before, or is forgotten.


class Decision(IntEnum):
    ALLOW = 1
    DENY = 2


class Error(Exception):
    """The base of this package's errors."""


class BadAnswer(Error, ConnectionError):
    """The server's bytes do not follow the protocol."""


class Refused(Error):
    """The server answered ERROR. `code` is a `Code`, unless it is newer than this package."""

    def __init__(self, reader: Reader) -> None:
        code = reader.take("HBBIQ")[0]
        self.code: int = next((known for known in Code if known == code), code)
        super().__init__(f"{getattr(self.code, 'name', code)}: {reader.text()}")

    def __reduce__(self) -> tuple[Any, ...]:
        """Support `pickle`, which carries a worker's exception to its parent. The default would call `__init__`."""
        return _new_error, (type(self), self.args), vars(self)


def _new_error(kind: type[Error], arguments: tuple[object, ...]) -> Error:
    return Exception.__new__(kind, *arguments)


class Untrusted(Refused):
    """One side does not trust the certificate of the other. Only a client with `fail_fast` raises this."""

    def __init__(self, why: Exception) -> None:
        self.code = Code.UNAUTHENTICATED
        Error.__init__(self, f"a certificate is not trusted: {why}")


@functools.lru_cache
def _layout(form: str) -> struct.Struct:
    return struct.Struct(f"<{form}")


class Reader:
    """Reads the fields of a body. Later versions may add fields, so it ignores the rest."""

    def __init__(self, body: bytes, flags: int) -> None:
        self.flags, self._body, self._at = flags, body, 0

    def from_start(self) -> Reader:
        return Reader(self._body, self.flags)

    def raw(self, count: int) -> bytes:
        at = self._at
        if not 0 <= count <= len(self._body) - at:
            raise BadAnswer(_TOO_SHORT)
        self._at = at + count
        return self._body[at : at + count]

    def take(self, form: str) -> tuple[int, ...]:
        return self.unpack(_layout(form))

    def unpack(self, layout: struct.Struct) -> tuple[int, ...]:
        try:
            numbers = layout.unpack_from(self._body, self._at)
        except struct.error:
            raise BadAnswer(_TOO_SHORT) from None
        self._at += layout.size
        return numbers

    def counted(self) -> bytes:
        body, start = self._body, self._at + 2
        length = len(body)
        if start > length or (end := start + (body[start - 2] | body[start - 1] << 8)) > length:
            raise BadAnswer(_TOO_SHORT)
        self._at = end
        return body[start:end]

    def number(self, form: str) -> int:
        return self.take(form)[0]

    def seconds(self) -> float:
        nanos = self.number("Q")
        return float("inf") if nanos == NO_SUCH_TIME else nanos / SECOND

    def one_of(self, kind: type[E]) -> E:
        try:
            return kind(self.number("B"))
        except ValueError as error:
            raise BadAnswer(str(error)) from None

    def name(self) -> str:
        return self.raw(self.number("B")).decode(errors="replace")

    def text(self) -> str:
        return self.counted().decode(errors="replace")

    def amounts(self, meters: list[str]) -> dict[str, int]:
        return dict(zip(meters, self.take(f"{self.number('B')}Q")))


@dataclass
class Handle:
    """An API or one of its classes, with its attributes, meters, limits and headers in wire order."""

    number: int
    layout: int
    allows_when_unavailable: bool
    attributes: list[str]
    meters: list[str]
    limits: list[str]  # A limit with several windows has an entry for each: `plan.day`.
    headers: list[str]
    counts_reports: bool = False
    denied_status: int = 429
    policy_version: int = 0
    static_headers: list[tuple[str, bytes]] = field(default_factory=list)
    deciding_attributes: frozenset[str] = frozenset()  # Attributes that select a limit, a quota or a counter.
    enforced_limits: frozenset[str] = frozenset()

    def __post_init__(self) -> None:
        self.header_bits = [(1 << place, name.encode()) for place, name in enumerate(self.headers)]
        self.reads_parts = any(name.startswith("@") for name in self.attributes)

    @staticmethod
    def read(reader: Reader) -> Handle:
        number, unavailable, reports, status, layout, version = reader.take("IBBHQQ")
        _api, _class = reader.name(), reader.name()
        slots = [(reader.take("BB")[0], reader.name()) for _ in range(reader.number("B"))]
        attributes = [name for _, name in slots]
        deciding = frozenset(name for use, name in slots if use in (_KEY_SLOT, _SELECT_SLOT))
        meters = [reader.name() for _ in range(reader.number("B"))]
        windows = [(reader.take("BBQ")[1], reader.name(), reader.name()) for _ in range(reader.number("H"))]
        limits = [f"{name}.{window}" if window else name for _, name, window in windows]
        enforced = frozenset(name for mode, name, _ in windows if mode == _ENFORCE_MODE)
        headers = [reader.name() for _ in range(reader.number("B"))]
        static = [(reader.name(), reader.counted()) for _ in range(reader.number("B"))]
        names = attributes, meters, limits, headers
        return Handle(number, layout, unavailable == 1, *names, reports == 1, status, version, static, deciding, enforced)


@dataclass
class Numbers:
    """The counter of one limit after a decision."""

    allowed: bool
    limit: int
    remaining: int
    retry_after: float
    next_unit_after: float
    reset_after: float


@dataclass
class Response:
    """The HTTP response that the policy defines. Send its headers with allowed requests too."""

    status: int = 200
    headers: dict[str, str] = field(default_factory=dict)
    content_type: str = ""
    body: bytes | None = None

    @staticmethod
    def read(reader: Reader, names: list[str]) -> Response:
        status, presence = reader.take("HQ")
        headers = {name: reader.text() for bit, name in enumerate(names) if presence >> bit & 1}
        content_type, length = reader.text(), reader.number("I")
        return Response(status, headers, content_type, None if length == NO_BODY else reader.raw(length))


@dataclass
class Lease:
    """A permit or a reservation. Its id is valid on any connection and node."""

    id: bytes
    expires_after: float


@dataclass
class Answer:
    """A decision. It is true if the request is allowed."""

    allowed: bool
    retry: Retry
    retry_after: float
    binding_limit: str | None  # The limit that denies, or else the one with the least left.
    cluster_time_ns: int
    unmatched: bool
    failed_open: bool
    response: Response
    limits: dict[str, Numbers] = field(default_factory=dict)  # Inline limits are "0", "1", ...
    permit: Lease | None = None
    reservation: Lease | None = None
    granted: dict[str, int] = field(default_factory=dict)
    from_memory: bool = False  # A node of a cluster allowed it before the log had it.
    delay: float = 0.0  # With `can_wait`: the wait until an allowed request may start.
    is_local: bool = False  # A node decided by itself, because no exact decision was possible.
    account: str | None = None  # That of the request's identity, if the policy has accounts.
    tier: str | None = None

    @property
    def remaining(self) -> int | None:
        """The units that are left of the binding limit."""
        numbers = self.limits.get(self.binding_limit or "")
        return numbers.remaining if numbers else None

    def __bool__(self) -> bool:
        return self.allowed

    @staticmethod
    def read(reader: Reader, handle: Handle | None = None) -> Answer:
        def limit_name(index: int) -> str:
            return handle.limits[index] if handle and index < len(handle.limits) else str(index)

        allowed, retry = reader.one_of(Decision) == Decision.ALLOW, reader.one_of(Retry)
        binding, position, _, _, cluster_time_ns = reader.take("HIQQQ")
        answer = Answer(
            allowed,
            retry,
            retry_after=reader.seconds(),
            binding_limit=None if binding == NO_LIMIT else limit_name(binding),
            cluster_time_ns=cluster_time_ns,
            unmatched=bool(reader.flags & UNMATCHED),
            failed_open=bool(reader.flags & FAILED_OPEN),
            response=Response(200 if allowed else 429),
            from_memory=position == MEMORY_POSITION,
            is_local=position == LOCAL_POSITION,
        )
        if allowed and retry == Retry.AFTER:
            answer.delay, answer.retry, answer.retry_after = answer.retry_after, Retry.NONE, 0.0
        if reader.flags & NUMBERS:
            _wall_time, count = reader.take("QH")
            for _ in range(count):
                index, verdict, _, _, limit, remaining = reader.take("HBBIQQ")
                times = reader.seconds(), reader.seconds(), reader.seconds()
                answer.limits[limit_name(index)] = Numbers(verdict == Decision.ALLOW, limit, remaining, *times)
        if reader.flags & RENDERED and handle:
            answer.response = Response.read(reader, handle.headers)
        if reader.flags & PERMIT:
            answer.permit = Lease(reader.raw(16), reader.seconds())
        if reader.flags & RESERVATION and handle:
            answer.reservation = Lease(reader.raw(16), reader.seconds())
            answer.granted = reader.amounts(handle.meters)
        if reader.flags & SUBJECT:
            answer.account, answer.tier = reader.text() or None, reader.text() or None
        return answer


@dataclass
class Receipt:
    """The answer to PROLONG, SETTLE or CANCEL."""

    state: State
    expires_after: float
    granted: dict[str, int]

    @staticmethod
    def read(reader: Reader, meters: list[str]) -> Receipt:
        state, _ = reader.one_of(State), reader.take("3xIQQQ")
        return Receipt(state, reader.seconds(), reader.amounts(meters))
