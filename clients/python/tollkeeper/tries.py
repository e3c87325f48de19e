"""The state that the attempts of one request share."""

from collections.abc import Callable
from dataclasses import dataclass, field

from . import forks
from .answers import Answer
from .requests import RequestId


@dataclass(slots=True)
class _Tries:
    """What the tries of one request have in common."""

    ends_at: float
    is_patient: bool  # It goes on while Tollkeeper is down.
    id: RequestId | None = None
    unanswered: dict[int, None] | None = None  # That of the session of `id`.
    may_be_performed: bool = False
    is_last: bool = False  # The next try is a last try.
    is_spent: bool = False  # A node has taken a last try.
    has_ended: bool = False
    result: object = None
    late: tuple[Answer, ...] = ()
    has_won: bool = False  # A late answer has brought a permit since the waiter's latest attempt began.
    on_win: Callable[[], None] | None = None
    process: forks.Process = field(default_factory=forks.current_process)
