"""Compares the client's bytes with the protocol's test vectors."""

import unittest
from dataclasses import replace
from pathlib import Path

from tollkeeper import BadAnswer, Code, Inline, Kind, Refused, Retry, State, requests
from tollkeeper.answers import NUMBERS, RENDERED, Lease, Numbers, Receipt, Response
from tollkeeper.requests import HEADER, Request

VECTORS = Path(__file__).resolve().parents[3] / "protocol/vectors"


def vector(name: str, folder: str = "valid") -> bytes:
    lines = (VECTORS / folder / f"{name}.hex").read_text("utf-8").splitlines()
    return bytes.fromhex(" ".join(line.partition("#")[0] for line in lines))


MEDIA = requests.prepare("media").answer(vector("prepare_answer"))
LLM = replace(MEDIA, meters=["requests", "tokens"])
TEAM = {"team": "t1"}
IMAGE = {"method": "POST", "path": "/v1/images", **TEAM}
RESERVATION = bytes.fromhex("2a000000000000005d1c07e9b3f8a641")
PERMIT = bytes.fromhex("0100000000000001c4e1f26ba8d0937a")
SESSION = 1582633024
CHECK = requests.check(MEDIA, IMAGE, {})
RESERVE = requests.reserve(LLM, TEAM, {"tokens": 4000}, {}, None)
PROLONG = requests.prolong(RESERVATION, {"tokens": 6000}, {"tokens": 5000}, 60)
SETTLE = requests.settle(RESERVATION, {"tokens": 1234})


class Vectors(unittest.TestCase):
    def same(self, name: str, request: Request[object], sequence: int = 0, deadline: float | None = None) -> None:
        expected, once = vector(name), (SESSION, sequence) if sequence else None
        call_id = HEADER.unpack_from(expected)[3]
        self.assertEqual(request.frame(call_id, once, deadline).hex(), expected.hex(), name)

    def test_only_is_bit_10_of_an_adjustment(self) -> None:
        for charged_at, flags in (None, 0x0400), (5, 0x0500):
            request = requests.adjust(MEDIA, TEAM, -1, "images_post", charged_at, only=True)
            self.assertEqual(HEADER.unpack_from(request.frame(1, None, None))[2], flags)

    def test_requests(self) -> None:
        self.same("hello", requests.hello("myproxy/1.4", None))
        self.same("prepare_class", requests.prepare("media/images_post"))
        self.same("session", requests.session())
        self.same("check", CHECK)
        self.same("check_once", CHECK, 12, 0.05)
        self.same("check_may_forget_id", replace(CHECK, flags=requests.MAY_FORGET_ID), 12, 0.05)
        self.same("reserve", RESERVE)
        self.same("check_sparse", requests.check(MEDIA, {"path": "", "team": None, "x": "y"}, {}))
        full = requests.check(MEDIA, {**IMAGE, "request_id": b"req_1"}, {"requests": 5}, NUMBERS | RENDERED)
        self.same("check_full", full, deadline=0.05)
        daily = Inline("ip=192.0.2.1", 5, 86_400, Kind.FIXED, from_first_charge=True)
        self.same("check_inline", requests.check_inline([Inline("team=t1", 60, 60, burst=120), daily], NUMBERS))
        self.same("report", requests.report(MEDIA, IMAGE, {"requests": 5}))
        self.same("set", requests.set_used(MEDIA, IMAGE, 0, "images_post"))
        self.same("adjust", requests.adjust(MEDIA, IMAGE, 250, None, None))
        self.same("adjust_charged_at", requests.adjust(MEDIA, TEAM, -1000, "images_post", 5 * 10**9), 14)
        self.same("release", requests.release(PERMIT))
        self.same("renew", requests.renew(PERMIT, None))
        self.same("reserve", RESERVE)
        self.same("reserve_full", requests.reserve(LLM, TEAM, {"tokens": 4000}, {"tokens": 500}, 60), 14, 0.05)
        self.same("prolong", PROLONG)
        self.same("settle", SETTLE)
        self.same("cancel", requests.cancel(RESERVATION))

    def test_decisions(self) -> None:
        denied = CHECK.answer(vector("answer_full"))
        self.assertEqual((bool(denied), denied.retry, denied.retry_after), (False, Retry.AFTER, 1))
        self.assertEqual(denied.limits, {"images_post": Numbers(False, 120, 0, 1, 1, 120)})
        headers = {"X-RateLimit-Limit": "120", "Retry-After": "1"}
        self.assertEqual(denied.response, Response(429, headers, "application/json", b'{"error":"too many"}'))
        self.assertEqual(CHECK.answer(vector("answer_permit")).permit, Lease(PERMIT, 30))
        self.assertTrue(CHECK.answer(vector("answer_failed_open")).failed_open)
        self.assertTrue(CHECK.answer(vector("answer_from_memory")).from_memory)
        self.assertFalse(CHECK.answer(vector("answer_terse_allow")).from_memory)

    def test_reservations(self) -> None:
        answer = RESERVE.answer(vector("reserve_answer"))
        self.assertEqual(answer.reservation, Lease(RESERVATION, 600))
        self.assertEqual(answer.granted, {"requests": 1, "tokens": 4000})
        self.assertEqual(PROLONG.answer(vector("prolong_answer")), Receipt(State.OPEN, 60, {"tokens": 5500}))
        self.assertEqual(SETTLE.answer(vector("settle_answer")), Receipt(State.CLOSED, 0, {}))

    def test_errors(self) -> None:
        for path in VECTORS.glob("valid/error_*"):
            with self.assertRaises(Refused) as caught:
                CHECK.answer(vector(path.stem))
            self.assertIn(f"code: {Code(caught.exception.code).name}", path.read_text("utf-8"))

    def test_invalid_answers(self) -> None:
        frames = [vector(path.stem, "invalid") for path in VECTORS.glob("invalid/answer_*")]
        for whole in map(vector, ["answer_full", "reserve_answer", "settle_answer"]):
            frames += [whole[:length] for length in range(HEADER.size, len(whole))]
        for frame in frames:
            for request in (CHECK, RESERVE, SETTLE):
                self.assertRaises(BadAnswer, request.answer, frame)
