"""Backward compatibility with the legacy API of the first Python client.

New programs do not need this module. The legacy client uses its own socket, never retries after a failure, and measures
time in nanoseconds. Four names exist in both APIs, and the arguments determine which API applies:

| Name | Uses the legacy API when given |
| --- | --- |
| `Client` | a port; for `check` and `peek`, a `Handle`; for `check_inline`, a list |
| `Inline` | `window_ns`, or a positional window if the limit is then sent in a list |
| `Answer` | a `retry_kind` |
| `Refused` | bytes |
"""

from __future__ import annotations

import builtins
import functools
import logging
import select
import socket
import ssl
import struct
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from fractions import Fraction
from typing import Any, overload

from . import answers, blocking, forks, requests
from .answers import (
    FAILED_OPEN,
    NO_BODY,
    NO_LIMIT,
    NO_SUCH_TIME,
    NUMBERS,
    RENDERED,
    SECOND,
    UNMATCHED,
    Code,
)
from .connection import ANSWER_BYTES_MAX
from .credentials import File
from .requests import (
    ANSWER,
    CHECK,
    CHECK_INLINE,
    DEADLINE,
    ERROR,
    GOAWAY,
    HEADER,
    HELLO,
    PEEK,
    PREPARE,
    SET,
    Amounts,
    Attributes,
    Kind,
)

__all__ = [
    "ALL_LIMITS", "ANSWER", "BATCH", "BODY_OMITTED", "BUCKET", "CHECK", "CHECK_INLINE", "CODES", "DEADLINE", "ERROR",
    "FAILED_OPEN", "FIXED", "GOAWAY", "HELLO", "MAX_IN_FLIGHT", "NO_SUCH_TIME", "NUMBERS", "PEEK", "PEEK_INLINE",
    "PING", "PREPARE", "RENDERED", "RETRY_KINDS", "SECOND", "SET", "SET_INLINE", "UNLIMITED", "UNMATCHED",
    "Client", "Handle", "Hello", "Inline", "Limit", "LimitNumbers", "Pong", "Reader", "Rendered", "Request",
    "SetAnswer", "Slot", "check", "check_inline", "counted", "name",
]  # fmt: skip

PING, PEEK_INLINE, SET_INLINE, BATCH = 0x0002, 0x0013, 0x0015, 0x0018
BODY_OMITTED = 0x0400
BUCKET, FIXED = Kind.BUCKET.value, Kind.FIXED.value
ALL_LIMITS, UNLIMITED = NO_LIMIT, NO_SUCH_TIME
MAX_IN_FLIGHT = 5  # A key in `Hello.maxima`, not a count.
RETRY_KINDS = {0: "none", 1: "after", 2: "never", 3: "on others"}
CODES = {code.value: code.name for code in Code}

_WINDOW_NANOS_MIN = 1_000_000
_WINDOW_SECONDS_MAX = 366 * 86_400

_Values = Mapping[str, str | bytes]


def name(value: str) -> bytes:
    """Encode `value` as UTF-8 with a one-byte length prefix."""
    return struct.pack("<B", len(value.encode())) + value.encode()


def counted(value: str | bytes) -> bytes:
    """Encode `value` with a two-byte length prefix."""
    data = value.encode() if isinstance(value, str) else value
    return struct.pack("<H", len(data)) + data


class Reader:
    """A cursor over a response body. Reading past the end raises `BadAnswer`."""

    def __init__(self, data: builtins.bytes) -> None:
        self.data, self.at = data, 0

    def take(self, form: str) -> tuple[Any, ...]:
        """Read the fields that the `struct` format `form` describes."""
        return struct.unpack(form, self.raw(struct.calcsize(form)))

    def raw(self, count: int) -> builtins.bytes:
        """Read `count` bytes."""
        if not 0 <= count <= len(self.data) - self.at:
            raise answers.BadAnswer("an answer ends within a field")
        self.at += count
        return self.data[self.at - count : self.at]

    def name(self) -> str:
        """Read a UTF-8 string with a one-byte length prefix."""
        return self.raw(*self.take("<B")).decode()

    def text(self) -> str:
        """Read a UTF-8 string with a two-byte length prefix."""
        return self.bytes().decode()

    def bytes(self) -> builtins.bytes:
        """Read bytes with a two-byte length prefix."""
        return self.raw(*self.take("<H"))

    def _each(self, count_form: str) -> range:
        return range(*self.take(count_form))


@dataclass
class Hello:
    """The handshake response: the server's identity, the caller's capabilities and the protocol limits."""

    version: int
    capabilities: int
    features: int
    instance: bytes
    principal: str
    server: str
    maxima: dict[int, int]

    @classmethod
    def read(cls, r: Reader) -> Hello:
        """Decode a HELLO response."""
        version, capabilities, features, instance = r.take("<H2xIQ16s")
        # The first release's server omits the `node` field. The field can be detected because a node id fits in 32
        # bits, whereas a name contains no zero bytes.
        if r.data[r.at + 4 : r.at + 8] == bytes(4):
            r.raw(8)
        principal, server = r.name(), r.name()
        maxima = dict(r.take("<HQ") for _ in r._each("<H"))
        return cls(version, capabilities, features, instance, principal, server, maxima)


@dataclass
class Slot:
    """An attribute that a handle accepts."""

    use: int
    required: bool
    attribute: str


@dataclass
class Limit:
    """The description of one limit in a handle."""

    kind: int
    mode: int
    limit: int
    name: str
    window: str


@dataclass
class Handle:
    """A prepared API or class: the attributes, meters, limits and headers that its checks use."""

    number: int
    allow_when_unavailable: bool
    denied_status: int
    layout: int
    policy_version: int
    api: str
    class_name: str
    slots: list[Slot]
    meters: list[str]
    limits: list[Limit]
    headers: list[str]
    static_headers: dict[str, bytes]

    @classmethod
    def read(cls, r: Reader) -> Handle:
        """Decode a PREPARE response."""
        number, unavailable, status, layout, version = r.take("<IBxHQQ")
        api, class_name = r.name(), r.name()
        slots = [Slot(use, bool(bits & 1), r.name()) for use, bits in (r.take("<BB") for _ in r._each("<B"))]
        meters = [r.name() for _ in r._each("<B")]
        heads = (r.take("<BBQ") for _ in r._each("<H"))
        limits = [Limit(kind, mode, limit, r.name(), r.name()) for kind, mode, limit in heads]
        headers = [r.name() for _ in r._each("<B")]
        static = {r.name(): r.bytes() for _ in r._each("<B")}
        allow = unavailable == 1
        return cls(number, allow, status, layout, version, api, class_name, slots, meters, limits, headers, static)

    def values(self, attributes: _Values) -> tuple[int, bytes]:
        """Return the presence bitmap and the encoded values of `attributes`, in slot order."""
        given = {bit: slot.attribute for bit, slot in enumerate(self.slots) if slot.attribute in attributes}
        return sum(1 << bit for bit in given), b"".join(counted(attributes[slot]) for slot in given.values())


@dataclass
class LimitNumbers:
    """The state of one limit after a decision. Durations are in nanoseconds."""

    index: int
    allowed: bool
    retry_kind: str
    shadow: bool
    limit: int
    remaining: int
    retry_ns: int
    next_unit_ns: int
    full_or_end_ns: int

    @classmethod
    def read(cls, r: Reader) -> LimitNumbers:
        """Decode one limit's entry in a response."""
        index, verdict, retry, bits, *numbers = r.take("<HBBIQQQQQ")
        return cls(index, verdict == 1, RETRY_KINDS.get(retry, "none"), bool(bits & 1), *numbers)


@dataclass
class Rendered:
    """The HTTP response that the server rendered for a decision."""

    status: int
    headers: dict[str, bytes]
    content_type: str
    body: bytes | None

    @classmethod
    def read(cls, r: Reader, handle: Handle) -> Rendered:
        """Decode the rendered section of a response, taking the header names from `handle`."""
        status, presence = r.take("<HQ")
        headers = {header: r.bytes() for bit, header in enumerate(handle.headers) if presence >> bit & 1}
        content_type, length = r.text(), r.take("<I")[0]
        return cls(status, headers, content_type, None if length == NO_BODY else r.raw(length))


@dataclass
class SetAnswer:
    """The result of setting the used units of counters."""

    counters: int
    policy_version: int
    cluster_time_ns: int

    @classmethod
    def read(cls, r: Reader) -> SetAnswer:
        """Decode a SET or SET_INLINE response."""
        return cls(*r.take("<I4xQ8xQ"))


@dataclass
class Pong:
    """The response to a ping: the server's clocks and the echoed payload."""

    cluster_time_ns: int
    wall_time_ns: int
    payload: bytes

    @classmethod
    def read(cls, r: Reader) -> Pong:
        """Decode a PING response."""
        cluster_time_ns, wall_time_ns = r.take("<QQ")
        return cls(cluster_time_ns, wall_time_ns, r.bytes())


@dataclass
class _AnswerFields:
    allowed: bool
    retry_kind: str
    binding_limit: Any  # The index of the binding limit, or None.
    policy_version: int
    cluster_time_ns: int
    retry_ns: int
    unmatched: bool
    failed_open: bool
    body_omitted: bool
    wall_time_ns: int | None = None
    numbers: list[LimitNumbers] = field(default_factory=list)
    rendered: Rendered | None = None


class Answer(_AnswerFields, answers.Answer):
    """A decision in the legacy format. Test `allowed`, because the object is always truthy."""

    def __bool__(self) -> bool:
        """Return True even for a denial, because legacy programs use `if answer` to test for None."""
        return True


def _read_answer(r: Reader, flags: int, handle: Handle | None) -> Answer:
    decision, retry, binding, version, cluster_time_ns, retry_ns = r.take("<BBH4xQ8xQQ")
    answer = Answer(
        allowed=decision == 1,
        retry_kind=RETRY_KINDS.get(retry, "none"),
        binding_limit=None if binding == NO_LIMIT else binding,
        policy_version=version,
        cluster_time_ns=cluster_time_ns,
        retry_ns=retry_ns,
        unmatched=bool(flags & UNMATCHED),
        failed_open=bool(flags & FAILED_OPEN),
        body_omitted=bool(flags & BODY_OMITTED),
    )
    if flags & NUMBERS:
        answer.wall_time_ns = r.take("<Q")[0]
        answer.numbers = [LimitNumbers.read(r) for _ in r._each("<H")]
    if flags & RENDERED and handle:
        answer.rendered = Rendered.read(r, handle)
    return answer


class Refused(answers.Refused):
    """An error response, decoded from its body in the legacy format."""

    def __init__(self, body: bytes) -> None:
        r = Reader(body)
        self.code, closes, kind, offset, self.retry_ns = r.take("<HBBIQ")
        self.name, self.closes = CODES.get(self.code, "INTERNAL"), bool(closes & 1)
        self.offset = None if offset == 0xFFFFFFFF else offset
        self.message = r.text()
        detail = r.raw(*r.take("<I"))
        self.detail = _read_detail(kind, Reader(detail)) if detail else None
        answers.Error.__init__(self, f"{self.name}: {self.message}")


def _read_detail(kind: int, r: Reader) -> Any:
    match kind:
        case 1:
            return dict(zip(("lowest", "highest"), r.take("<HH")))
        case 2:
            return dict(zip(("found", "lowest", "highest"), r.take("<QQQ")), field=r.name())
        case 3:
            return {"limit": r.name(), "attribute": r.name(), "was_sent": r.take("<?")[0], "value": r.bytes()}
        case 4:
            return Handle.read(r)
        case 5:
            return {"capabilities": r.take("<I")[0]}
    return None


def _divert(today: Any, first: type, is_first: Callable[..., bool]) -> None:
    """Make `today(...)` construct its legacy subclass `first` when `is_first` accepts the arguments.

    Exporting the subclass instead would not work, because `except` and `isinstance` must match both classes.
    """

    def new(cls: Any, /, *given: Any, **named: Any) -> Any:
        chosen = first if cls is today and is_first(*given, **named) else cls
        return super(today, chosen).__new__(chosen)

    today.__new__ = staticmethod(new)


def _read_either(*given: Any, **named: Any) -> answers.Answer:
    is_first = isinstance(given[0], Reader) if given else "r" in named
    return _read_answer(*given, **named) if is_first else _read_today(*given, **named)


_divert(answers.Refused, Refused, lambda body=None, **_: isinstance(body, bytes | bytearray | memoryview))
_divert(answers.Answer, Answer, lambda allowed=None, retry_kind=None, *_, **__: isinstance(retry_kind, str))
_read_today = answers.Answer.read
answers.Answer.read = staticmethod(_read_either)  # type: ignore[method-assign]


class _ByPosition(int):
    """A positional argument of `Inline` whose meaning depends on whether the current or legacy API sends the limit."""


class Inline(requests.Inline):
    """A limit that is defined in the request instead of in the policy.

    For `CONCURRENT`, `window` is the lease duration of a permit. The legacy arguments are also accepted.
    """

    # The current positional order is seconds, kind, burst. The legacy order is nanoseconds, burst, kind.
    # `Inline("k", 5, 2_000_000, 3)` is valid in both, and only `pack` applies the legacy order.

    @overload
    def __init__(
        self, key: str | bytes, units: int, window: float, kind: Kind = ..., burst: int = ...,
        from_first_charge: bool = ..., cost: int = ...,
    ) -> None: ...  # fmt: skip
    @overload
    def __init__(
        self, key: str | bytes, units: int, window_ns: int, burst: int = ..., kind: int = ...,
        from_first_charge: bool = ..., cost: int = ...,
    ) -> None: ...  # fmt: skip
    def __init__(self, *given: Any, **named: Any) -> None:
        values = list(given)
        if "window_ns" in named:
            named["window"] = Fraction(named.pop("window_ns"), SECOND)
        elif len(given) > 2 and type(given[2]) is int:
            values[2] = _ByPosition(given[2])
            if len(given) > 3 and type(given[3]) is int and "burst" not in named:
                if "kind" in named or given[2] > _WINDOW_SECONDS_MAX:
                    values[3:5] = given[4] if len(given) > 4 else named.pop("kind", BUCKET), given[3]
                else:
                    values[3:5] = map(_ByPosition, given[3:5])
        super().__init__(*values, **named)

    def __setattr__(self, attribute: str, value: Any) -> None:
        """Allow assignment to legacy limits only. Limits in the current API are frozen."""
        window: object = getattr(self, "window", None)
        if not (isinstance(window, Fraction) or (isinstance(window, _ByPosition) and window >= _WINDOW_NANOS_MIN)):
            return super().__setattr__(attribute, value)
        vars(self)["burst"], vars(self)["kind"] = self._burst_and_kind()
        if attribute == "window_ns":
            attribute, value = "window", Fraction(value, SECOND)
        object.__setattr__(self, attribute, value)

    @property
    def window_ns(self) -> int:
        """The window length in nanoseconds."""
        return int(self.window) if isinstance(self.window, _ByPosition) else round(self.window * SECOND)

    def pack(self) -> bytes:
        """Encode the limit for the wire, using the legacy interpretation of the arguments."""
        burst, kind = self._burst_and_kind()
        burst = (burst or self.units) if kind == BUCKET else 0
        numbers = self.cost, self.units, self.window_ns, burst, kind, self.from_first_charge
        return struct.pack("<QQQQBB", *numbers) + counted(self.key)

    def _burst_and_kind(self) -> tuple[int, int]:
        kind: int = int(self.kind)
        if type(self.kind) is not _ByPosition:  # type: ignore[comparison-overlap]
            return self.burst, kind
        return kind, int(self.burst) if isinstance(self.burst, _ByPosition) else BUCKET


@dataclass
class Request:
    """An encoded request for `Client.send` or `Client.batch`."""

    op: int
    flags: int
    body: bytes
    handle: Handle | None = None


def check(
    handle: Handle,
    attributes: _Values,
    costs: Sequence[int] = (),
    numbers: bool = False,
    rendered: bool = False,
    deadline_ns: int | None = None,
    peek: bool = False,
) -> Request:
    """Build a CHECK request, or a PEEK request if `peek` is true."""
    presence, values = handle.values(attributes)
    flags, deadline = _options(numbers, rendered, deadline_ns)
    head = struct.pack("<IIQB", handle.number, presence, handle.layout, len(costs))
    body = head + deadline + struct.pack(f"<{len(costs)}Q", *costs) + values
    return Request(PEEK if peek else CHECK, flags, body, handle)


def check_inline(
    limits: Sequence[Inline], numbers: bool = False, deadline_ns: int | None = None, peek: bool = False
) -> Request:
    """Build a CHECK_INLINE request, or a PEEK_INLINE request if `peek` is true."""
    flags, deadline = _options(numbers, False, deadline_ns)
    body = struct.pack("<B", len(limits)) + deadline + b"".join(limit.pack() for limit in limits)
    return Request(PEEK_INLINE if peek else CHECK_INLINE, flags, body)


def _options(numbers: bool, rendered: bool, deadline_ns: int | None) -> tuple[int, bytes]:
    flags = NUMBERS * numbers | RENDERED * rendered
    return (flags, b"") if deadline_ns is None else (flags | DEADLINE, struct.pack("<Q", deadline_ns))


def _read(request: Request, op: int, flags: int, body: bytes) -> Any:
    if op != request.op | ANSWER:
        raise answers.BadAnswer(f"the answer to op {request.op:#06x} has op {op:#06x}")
    if request.op in (CHECK, PEEK, CHECK_INLINE, PEEK_INLINE):
        return _read_answer(Reader(body), flags, request.handle)
    kinds: dict[int, Any] = {HELLO: Hello, PING: Pong, PREPARE: Handle, SET: SetAnswer, SET_INLINE: SetAnswer}
    return kinds[request.op].read(Reader(body)) if request.op in kinds else body


def _has_handle(given: Sequence[object], named: Mapping[str, object]) -> bool:
    return isinstance(given[0], Handle) if given else "handle" in named


class Client(blocking.Client):
    """The blocking equivalent of `AsyncClient`.

    The client is thread-safe. A forked child may keep using the client, and opens its own connection.

    The legacy form `Client(host, port)` connects immediately. The legacy calls, such as those that take a `Handle` or a
    list, require that form and are not thread-safe.
    """

    __address: str | None = None

    @overload
    def __init__(
        self, servers: str = ..., *, timeout: float = ..., tls: ssl.SSLContext | None = ..., token: str | None = ...,
        fail_fast: bool = ..., log: logging.Logger | None = ..., token_file: File | None = ...,
        prefer_leader: bool = ...,
    ) -> None: ...  # fmt: skip
    @overload
    def __init__(self, host: str, port: int, client: str = ..., timeout: float | None = ...) -> None: ...
    def __init__(self, *given: Any, **named: Any) -> None:
        if len(given) > 1 or "port" in named:
            self.__connect(*given, **named)
        else:
            super().__init__(*given, **named)

    def __connect(self, host: str, port: int, client: str = "python-example/1", timeout: float | None = 10.0) -> None:
        self.socket = socket.create_connection((host, port), timeout)
        self.__address, self.timeout = f"{host}:{port}", timeout
        self.__process, self.__endpoint = forks.current_process(), (host, port, client)
        self.received = bytearray()
        self.next_call_id = 1
        self.in_flight: dict[int, Request] = {}
        self.answers: dict[int, tuple[int, int, bytes]] = {}  # (op, flags, body) by call id.
        self.going_away: str | None = None
        self.closed_by: Refused | None = None
        self.window = 1
        try:
            self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self.socket.setblocking(False)
            self.hello: Hello = self.__call(Request(HELLO, 0, requests.hello(client, None).head))
        except BaseException:
            self.socket.close()
            raise
        self.window = self.hello.maxima.get(MAX_IN_FLIGHT, 256)

    @functools.cached_property
    def _inner(self) -> Any:  # type: ignore[override]
        """Start the background thread of a legacy `Client(host, port)` on the first call to the current API."""
        assert self.__address, "today's constructor sets `_inner` itself"
        blocking.Client.__init__(self, self.__address, timeout=self.timeout or 5.0)
        return self._inner

    def __enter__(self) -> Client:  # noqa: PYI034 (`Self` needs Python 3.11)
        return self

    def close(self) -> None:
        """Wait for other threads' requests to finish, and close the connection."""
        if self.__address:
            self.socket.close()
        if "_inner" in vars(self):
            super().close()

    @overload
    def check(
        self, api: str, attributes: Attributes, costs: Amounts = ..., *, can_wait: bool = ...
    ) -> answers.Answer: ...
    @overload
    def check(self, handle: Handle, attributes: _Values, **options: Any) -> Answer: ...
    def check(self, *given: Any, **named: Any) -> Any:
        """Check a request, and atomically charge either all applicable limits or none.

        The first argument is an API name or a legacy `Handle`. The default cost is 1 for the `requests` meter and 0 for
        other meters.
        """
        return self.__check(*given, **named) if _has_handle(given, named) else super().check(*given, **named)

    @overload
    def peek(
        self, api: str, attributes: Attributes, costs: Amounts = ..., *, can_wait: bool = ...
    ) -> answers.Answer: ...
    @overload
    def peek(self, handle: Handle, attributes: _Values, **options: Any) -> Answer: ...
    def peek(self, *given: Any, **named: Any) -> Any:
        """Return the decision that `check` would make, without charging."""
        return self.check(*given, peek=True, **named) if _has_handle(given, named) else super().peek(*given, **named)

    @overload
    def check_inline(self, *limits: requests.Inline) -> answers.Answer: ...
    @overload
    def check_inline(self, limits: Sequence[Inline], **options: Any) -> Answer: ...
    def check_inline(self, *given: Any, **named: Any) -> Any:
        """Check and charge limits that are not in the policy, given as separate arguments or as a legacy list."""
        if named or (given and hasattr(given[0], "__len__")):
            return self.__call(check_inline(*given, **named))
        return super().check_inline(*given)

    def peek_inline(self, limits: Sequence[Inline], **options: Any) -> Answer:
        """Return the decision that `check_inline` would make, without charging."""
        return self.check_inline(limits, peek=True, **options)

    def ping(self, payload: bytes = b"") -> Any:
        """Send a ping, and return the `Pong`."""
        return self.__call(Request(PING, 0, counted(payload)))

    def prepare(self, api: str, class_name: str = "") -> Any:
        """Return the `Handle` for an API, or for one class of the API."""
        return self.__call(Request(PREPARE, 0, name(api) + name(class_name)))

    def set(self, handle: Handle, attributes: _Values, used: int, limit: int = ALL_LIMITS) -> Any:
        """Set the used units of one limit (by default, of all limits), and return a `SetAnswer`."""
        presence, values = handle.values(attributes)
        head = struct.pack("<IIQQH", handle.number, presence, handle.layout, used, limit)
        return self.__call(Request(SET, 0, head + values))

    def set_inline(self, limit: Inline) -> Any:
        """Set the used units of an inline limit to the limit's `cost`, and return a `SetAnswer`."""
        return self.__call(Request(SET_INLINE, 0, limit.pack()))

    def batch(self, requests: Sequence[Request]) -> list[Any]:
        """Send `requests` in one frame, and return a response or a `Refused` for each request, in order."""
        items = (struct.pack("<IHH", 8 + len(item.body), item.op, item.flags) + item.body for item in requests)
        r = Reader(self.__call(Request(BATCH, 0, struct.pack("<I", len(requests)) + b"".join(items))))
        results = []
        for index in r._each("<I"):
            length, op, flags = r.take("<IHH")
            body = r.raw(length - 8)
            results.append(Refused(body) if op == ERROR else _read(requests[index], op, flags, body))
        return results

    def send(self, request: Request) -> int:
        """Send `request`, and return the call id to pass to `wait`.

        Responses that arrive while sending are buffered. Raises `TypeError` unless the client was created with
        `Client(host, port)`.
        """
        if not self.__address:
            raise TypeError("this call needs a client that was made with `Client(host, port)`")
        if self.__process != forks.current_process():
            self.socket.close()
            self.__connect(*self.__endpoint, self.timeout)
        while len(self.in_flight) - len(self.answers) >= self.window:
            self.__receive()
        call_id, self.next_call_id = self.next_call_id, self.next_call_id + 1
        self.in_flight[call_id] = request
        frame = HEADER.pack(HEADER.size + len(request.body), request.op, request.flags, call_id) + request.body
        while frame:
            readable, writable, _ = select.select([self.socket], [self.socket], [], self.timeout)
            if not readable and not writable:
                raise TimeoutError("the server reads no requests")
            if readable:
                self.__receive()
            if writable:
                frame = frame[self.socket.send(frame) :]
        return call_id

    def wait(self, call_id: int) -> Any:
        """Block until the response to `call_id` arrives, and return the response. Raise `Refused` on an error."""
        while call_id not in self.answers:
            self.__receive()
        (op, flags, body), request = self.answers.pop(call_id), self.in_flight.pop(call_id)
        if op == ERROR:
            raise Refused(body)
        return _read(request, op, flags, body)

    def __call(self, request: Request) -> Any:
        return self.wait(self.send(request))

    def __check(self, handle: Handle, attributes: _Values, **options: Any) -> Any:
        """Check a request. If the policy has changed, update `handle` in place and retry once."""
        try:
            return self.__call(check(handle, attributes, **options))
        except Refused as refused:
            if refused.code not in (Code.STALE_HANDLE, Code.UNKNOWN_HANDLE):
                raise
            fresh = refused.detail
        vars(handle).update(vars(fresh if isinstance(fresh, Handle) else self.prepare(handle.api, handle.class_name)))
        return self.__call(check(handle, attributes, **options))

    def __receive(self) -> None:
        if self.__process != forks.current_process():
            raise ConnectionError("the request was sent before a fork, so only the parent process gets the response")
        if self.closed_by:
            raise self.closed_by
        if not select.select([self.socket], [], [], self.timeout)[0]:
            raise TimeoutError("no answer in time")
        if not (data := self.socket.recv(65_536)):
            raise ConnectionError("the server closed the connection")
        self.received += data
        while len(self.received) >= HEADER.size:
            length, op, flags, call_id = HEADER.unpack_from(self.received)
            if not HEADER.size <= length <= ANSWER_BYTES_MAX:
                raise answers.BadAnswer(f"an answer has {length} bytes")
            if len(self.received) < length:
                break
            body = bytes(self.received[HEADER.size : length])
            del self.received[:length]
            if call_id in self.in_flight:
                self.answers[call_id] = op, flags, body
            elif op == ERROR:
                self.closed_by = Refused(body)
            elif op == GOAWAY | ANSWER:
                self.going_away = Reader(body[8:]).text()
