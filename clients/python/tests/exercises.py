"""What the first client checked about itself. It stands for the programs of that release: do not adapt it."""

from tollkeeper import FIXED, SECOND, Inline, Refused, check, check_inline


def _refused(call, *arguments, **options):
    try:
        call(*arguments, **options)
    except Refused as refused:
        return refused
    raise AssertionError("the server should have refused")


def exercise_inline(client, run):
    bucket = Inline(b"bucket:" + run, units=10, window_ns=10 * SECOND, burst=3)
    answer = client.check_inline([bucket], numbers=True)
    assert answer.allowed and answer.retry_kind == "none" and answer.retry_ns == 0
    assert [(n.index, n.limit, n.remaining) for n in answer.numbers] == [(0, 3, 2)]
    assert 0 < answer.numbers[0].next_unit_ns <= SECOND
    assert 0 < answer.numbers[0].full_or_end_ns <= SECOND
    assert client.peek_inline([bucket], numbers=True).numbers[0].remaining == 2  # a peek takes nothing
    assert client.check_inline([bucket]).allowed and client.check_inline([bucket]).allowed
    denied = client.check_inline([bucket], numbers=True, deadline_ns=5 * SECOND)
    assert not denied.allowed and denied.retry_kind == "after" and 0 < denied.retry_ns <= SECOND
    assert denied.binding_limit == 0 and denied.numbers[0].remaining == 0
    assert client.set_inline(Inline(bucket.key, 10, 10 * SECOND, 3, cost=0)).counters == 1
    assert client.check_inline([bucket]).allowed
    huge = Inline(b"huge:" + run, units=10, window_ns=SECOND, burst=10, cost=11)
    never = client.check_inline([huge])
    assert not never.allowed and never.retry_kind == "never" and never.retry_ns == 0

    fixed = Inline(b"fixed:" + run, units=2, window_ns=3600 * SECOND, kind=FIXED, from_first_charge=True)
    assert client.check_inline([fixed]).allowed
    both = client.check_inline([fixed, bucket], numbers=True)
    assert both.allowed and [n.index for n in both.numbers] == [0, 1]
    denied = client.check_inline([bucket, fixed], numbers=True)
    assert not denied.allowed and denied.binding_limit == 1 and 0 < denied.retry_ns <= 3600 * SECOND
    assert denied.numbers[0].allowed and not denied.numbers[1].allowed
    refused = _refused(client.check_inline, [Inline(b"k", units=0, window_ns=SECOND, burst=1)])
    assert refused.name == "BAD_LIMIT" and refused.detail["field"] == "units", refused.detail


def exercise_pipelining(client, run):
    limit = Inline(b"pipeline:" + run, units=1000, window_ns=3600 * SECOND, kind=FIXED, from_first_charge=True)
    calls = [client.send(check_inline([limit], numbers=True)) for _ in range(1500)]
    answers = [client.wait(call) for call in reversed(calls)]
    answers.reverse()
    # Decided in the order in which they were sent.
    assert [a.allowed for a in answers] == [True] * 1000 + [False] * 500
    assert [a.numbers[0].remaining for a in answers[:1000]] == list(range(999, -1, -1))


def exercise_batch(client, run):
    bucket = Inline(b"batch:" + run, units=1, window_ns=3600 * SECOND, burst=2)
    wrong = Inline(b"batch:" + run, units=1, window_ns=1, burst=2)
    first, bad, second, third, peek = client.batch(
        [
            check_inline([bucket], numbers=True),
            check_inline([wrong]),
            check_inline([bucket]),
            check_inline([bucket]),
            check_inline([bucket], peek=True),
        ]
    )
    assert first.allowed and first.numbers[0].remaining == 1
    assert isinstance(bad, Refused) and bad.name == "BAD_LIMIT", bad
    assert second.allowed and not third.allowed and not peek.allowed


def exercise_api(client, api, class_name, attributes):
    assert _refused(client.prepare, "no-such-api").name == "UNKNOWN_API"
    assert _refused(client.prepare, api, "no-such-class").name == "UNKNOWN_CLASS"
    handle = client.prepare(api, class_name)
    assert handle.api == api and handle.class_name == class_name and handle.limits
    client.set(handle, attributes, 0)
    peek = client.peek(handle, attributes, numbers=True)
    answer = client.check(handle, attributes, numbers=True, rendered=True, deadline_ns=5 * SECOND)
    assert answer.allowed and answer.rendered.status == 200 and answer.numbers
    assert peek.allowed and [n.index for n in peek.numbers] == [n.index for n in answer.numbers]
    reset = client.set(handle, attributes, 2**53)
    assert reset.counters == len(answer.numbers), (reset, answer)
    denied = client.check(handle, attributes, numbers=True, rendered=True)
    assert not denied.allowed and denied.retry_kind == "after" and denied.retry_ns > 0
    assert denied.rendered.status == handle.denied_status
    assert set(denied.rendered.headers) <= set(handle.headers)
    client.set(handle, attributes, 0)
    assert client.check(handle, attributes).allowed
    first, second = client.batch([check(handle, attributes, peek=True), check(handle, attributes, rendered=True)])
    assert first.allowed and second.allowed and second.rendered.status == 200
    stale = client.prepare(api, class_name)
    stale.layout ^= 1
    assert client.check(stale, attributes).allowed and stale.layout == handle.layout
    stale.number = 0xFFFFFFFF
    assert client.check(stale, attributes).allowed and stale.number == handle.number
    too_many = (1,) * (len(handle.meters) + 1)
    assert _refused(client.check, handle, attributes, costs=too_many).name == "BAD_COST"
    assert client.check(handle, attributes, costs=(0,) * len(handle.meters)).allowed
