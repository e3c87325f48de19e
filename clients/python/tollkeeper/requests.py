"""The requests of `SPEC.md` as bytes. No I/O. Durations are in seconds."""

import json
import math
import struct
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import IntEnum
from typing import Any, Generic, TypeVar

from .answers import NO_LIMIT, SECOND, Answer, BadAnswer, Handle, Reader, Receipt, Refused

HELLO, PING, GOAWAY, PREPARE = 0x01, 0x02, 0x03, 0x04
CHECK, CHECK_INLINE, PEEK, SET, ADJUST, REPORT, USAGE = 0x10, 0x11, 0x12, 0x14, 0x16, 0x1A, 0x1B
RELEASE, RENEW, SETTLE, RESERVE, PROLONG, CANCEL, SESSION = 0x20, 0x21, 0x22, 0x25, 0x26, 0x27, 0x28
WAIT = 0x29
ANSWER, ERROR = 0x8000, 0xFFFF
DEADLINE, REQUEST_ID, CHARGED_AT, MAY_FORGET_ID, CAN_WAIT = 0x0004, 0x0008, 0x0100, 0x1000, 0x2000
ONLY = 0x0400
LAST_TRY = RETRIES = 0x8000
SUBJECTS = 0x4000
MAY_REORDER = 0x2000
NO_FORWARD = 0x0080
RESUMED, PERMIT_WAITS = 0x0800, 0x1000

HEADER = struct.Struct("<IHHQ")
_LENGTH, _REQUEST_ID, _SUBJECT = map(struct.Struct, ("<H", "<QQ", "<IIQ"))
VALUE_BYTES_MAX = 1024
# The parts of an HTTP request, such as `@cookie`, may be longer. They need this flag then.
PART_BYTES_MAX, LONG_VALUES = 8192, 0x4000

Attributes = Mapping[str, str | bytes | int | float | None]
Amounts = Mapping[str, int]
RequestId = tuple[int, int]  # A session, and a sequence in it.
T = TypeVar("T", covariant=True)


# It never changes. But a frozen class takes several times as long to make.
@dataclass(unsafe_hash=True)
class Request(Generic[T]):
    """A request, and how to read its answer. Optional fields go between `head` and `tail`."""

    op: int
    read: Callable[[Reader], T]
    head: bytes = b""
    tail: bytes = b""
    flags: int = 0

    @property
    def takes_id(self) -> bool:
        return self.op in (CHECK, CHECK_INLINE, SET, ADJUST, REPORT, RESERVE)

    def frame(
        self, call_id: int, once: RequestId | None = None, deadline: float | None = None, hints: int = 0
    ) -> bytes:
        flags, body = self.flags | hints, self.head
        if deadline is not None and self.op in (CHECK, CHECK_INLINE, PEEK, RESERVE):
            flags, body = flags | DEADLINE, body + _pack("Q", math.ceil(deadline * SECOND))
        if once:
            flags, body = flags | REQUEST_ID, body + _REQUEST_ID.pack(*once)
        if len(self.tail) > VALUE_BYTES_MAX:
            flags |= LONG_VALUES
        body += self.tail
        return HEADER.pack(HEADER.size + len(body), self.op, flags, call_id) + body

    def answer(self, frame: bytes) -> T:
        _, op, flags, _ = HEADER.unpack_from(frame)
        reader = Reader(frame[HEADER.size :], flags)
        if op == ERROR:
            raise Refused(reader)
        if op != self.op | ANSWER:
            raise BadAnswer(f"the answer to op {self.op:#06x} has op {op:#06x}")
        return self.read(reader)


class Kind(IntEnum):
    BUCKET = 1
    SLIDING = 2
    FIXED = 3
    CONCURRENT = 5
    LEVEL = 6
    CAP = 7


@dataclass(frozen=True)
class Inline:
    """A limit that a request brings along. For `CONCURRENT`, `window` is the lease of a permit."""

    key: str | bytes
    units: int
    window: float
    kind: Kind = Kind.BUCKET
    burst: int = 0  # A bucket without a burst holds `units`.
    from_first_charge: bool = False
    cost: int = 1


def hello(client: str, token: str | None) -> Request[None]:
    credential = _pack("B", bool(token)) + _counted(token or "")
    return Request(HELLO, lambda _: None, b"TOLL" + _pack("HH", 1, 1) + _name(client) + credential)


def prepare(api: str) -> Request[Handle]:
    name, _, class_name = api.partition("/")
    return Request(PREPARE, Handle.read, _name(name) + _name(class_name))


def session() -> Request[int]:
    return Request(SESSION, lambda reader: reader.number("Q"))


def check(handle: Handle, attributes: Attributes, costs: Amounts, flags: int = 0) -> Request[Answer]:
    return Request(CHECK, lambda reader: Answer.read(reader, handle), *check_body(handle, attributes, costs), flags)


def check_body(handle: Handle, attributes: Attributes, costs: Amounts) -> tuple[bytes, bytes]:
    """The head and the tail of a check."""
    head, values = _subject(handle, attributes)
    if not costs:
        return head + b"\0", values
    amounts = _by_meter(handle, costs)
    return head + _pack("B", len(amounts)), _pack(f"{len(amounts)}Q", *amounts) + values


def peek(handle: Handle, attributes: Attributes, costs: Amounts, flags: int = 0) -> Request[Answer]:
    return replace(check(handle, attributes, costs, flags), op=PEEK)


def check_inline(limits: Sequence[Inline], flags: int = 0) -> Request[Answer]:
    tail = b""
    for limit in limits:
        burst = limit.burst or (limit.units if limit.kind == Kind.BUCKET else 0)
        tail += _pack("QQQQ", limit.cost, limit.units, _nanos(limit.window), burst)
        tail += _pack("BB", limit.kind, limit.from_first_charge) + _counted(limit.key)
    return Request(CHECK_INLINE, Answer.read, _pack("B", len(limits)), tail, flags)


def report(handle: Handle, attributes: Attributes, costs: Amounts) -> Request[int]:
    return Request(REPORT, _counters, *check_body(handle, attributes, costs))


def usage(handle: Handle, attributes: Attributes) -> Request[dict[str, Any]]:
    def read(reader: Reader) -> dict[str, Any]:
        try:
            return dict(json.loads(reader.raw(reader.number("I"))))
        except (TypeError, ValueError) as error:
            raise BadAnswer(f"the answer to USAGE is no JSON object: {error}") from None

    return Request(USAGE, read, *check_body(handle, attributes, {}))


def set_used(handle: Handle, attributes: Attributes, used: int, limit: str | None) -> Request[int]:
    head, values = _subject(handle, attributes)
    return Request(SET, _counters, head + _pack("QH", used, _index(handle, limit)), values)


def adjust(
    handle: Handle, attributes: Attributes, units: int, limit: str | None, charged_at: int | None, only: bool = False
) -> Request[int]:
    head, values = _subject(handle, attributes)
    head += _pack("qH", units, _index(handle, limit))
    flags = ONLY if only else 0
    if charged_at is None:
        return Request(ADJUST, _counters, head, values, flags)
    return Request(ADJUST, _counters, head, _pack("Q", charged_at) + values, flags | CHARGED_AT)


def release(permit: bytes) -> Request[bool]:
    return Request(RELEASE, _was_held, permit)


def renew(permit: bytes, lease: float | None) -> Request[bool]:
    return Request(RENEW, _was_held, permit + _pack("Q", _nanos(lease)))


def wait(ticket: bytes, timeout: float) -> Request[bool]:
    """The answer says whether to send the check again. With a `timeout` of 0, the check leaves the queue."""
    return Request(WAIT, lambda reader: reader.number("B") != 0, ticket + _pack("Q", _nanos(timeout)))


def reserve(
    handle: Handle, attributes: Attributes, costs: Amounts, at_least: Amounts, lease: float | None, flags: int = 0
) -> Request[Answer]:
    checked = check(handle, attributes, costs, flags)
    least = _by_meter(handle, {**costs, **at_least}) if at_least else []
    head = _pack(f"QB{len(least)}Q", _nanos(lease), len(least), *least)
    return replace(checked, op=RESERVE, head=head + checked.head)


def prolong(reservation: bytes, totals: Amounts, at_least: Amounts, lease: float | None) -> Request[Receipt]:
    body = reservation + _pack("QB", _nanos(lease), len(totals))
    for meter, total in totals.items():
        body += _pack("QQ", total, at_least.get(meter, total)) + _name(meter)
    return Request(PROLONG, lambda reader: Receipt.read(reader, list(totals)), body)


def settle(reservation: bytes, costs: Amounts) -> Request[Receipt]:
    body = reservation + _pack("B", len(costs))
    body += b"".join(_pack("Q", cost) + _name(meter) for meter, cost in costs.items())
    return Request(SETTLE, lambda reader: Receipt.read(reader, []), body)


def cancel(reservation: bytes) -> Request[Receipt]:
    return Request(CANCEL, lambda reader: Receipt.read(reader, []), reservation)


def _subject(handle: Handle, attributes: Attributes) -> tuple[bytes, bytes]:
    """Encodes the handle's fields at the start of a request, and the attribute values at its end."""
    presence, values = 0, b""
    for bit, name in enumerate(handle.attributes):
        if (value := attributes.get(name)) is not None:
            data = value if type(value) is bytes else value.encode() if type(value) is str else _value(value)
            length = len(data)
            # The server would close the connection, which other requests share.
            if length > VALUE_BYTES_MAX and length > (most := PART_BYTES_MAX if name[0] == "@" else VALUE_BYTES_MAX):
                raise ValueError(f"`{name}` may have {most} bytes, but has {length}")
            presence, values = presence | 1 << bit, values + _LENGTH.pack(length) + data
    return _SUBJECT.pack(handle.number, presence, handle.layout), values


def _value(value: str | bytes | int | float) -> bytes:
    """A number is its text, so that 401, 401.0 and `HTTPStatus.UNAUTHORIZED` all equal "401"."""
    if isinstance(value, str):
        return value.encode()
    if isinstance(value, int | float):
        return str(int(value) if isinstance(value, int) or value.is_integer() else value).encode()
    return value


def _by_meter(handle: Handle, costs: Amounts) -> list[int]:
    return [costs.get(meter, int(meter == "requests")) for meter in handle.meters] if costs else []


def _index(handle: Handle, limit: str | None) -> int:
    if limit is None:
        return NO_LIMIT
    if limit not in handle.limits:
        raise ValueError(f"the limit must be one of {', '.join(handle.limits)}, but is `{limit}`")
    return handle.limits.index(limit)


def _counters(reader: Reader) -> int:
    return reader.number("I")


def _was_held(reader: Reader) -> bool:
    return reader.number("Q") > 0


def _nanos(seconds: float | None) -> int:
    return math.ceil((seconds or 0) * SECOND)


def _name(name: str) -> bytes:
    return _pack("B", len(name.encode())) + name.encode()


def _counted(value: str | bytes) -> bytes:
    data = value.encode() if isinstance(value, str) else value
    return _pack("H", len(data)) + data


def _pack(form: str, *numbers: int) -> bytes:
    try:
        return struct.pack(f"<{form}", *numbers)
    except struct.error as error:
        raise ValueError(f"cannot send the numbers {numbers}: {error}") from None
