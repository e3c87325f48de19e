"""Default output limits, holds and cache writes, under the plan of docs/billing/litellm.md."""

import re
import unittest
from concurrent.futures import ThreadPoolExecutor

import test_calls
from provider import LENGTHS
from proxy import until
from test_calls import HELLO, METERED, chat, message, post, response
from test_invoice import FILES, PAGE

PLAN = FILES["policy.toml"] + '[api.litellm.limit.open]\nper = ["team"]\nconcurrent = 100\nlease = "10min"\n'
CUT_OFF = "cut off at the default output limit"


def unlimited_message(model, **more):
    return post("/v1/messages", model=model, messages=HELLO, **more)


class Plan(test_calls.Calls):
    def setUp(self):
        self.proxy.apply(PLAN)

    def length_sent(self):
        body = self.provider.bodies[-1]
        (length,) = [body[name] for name in LENGTHS & body.keys()]
        return length

    def units(self):
        return sum(self.charged().values())


class Defaults(Plan):
    def test_a_reasoning_model_has_room_to_think(self):
        for api in (chat, response, unlimited_message):
            for stream in (False, True):
                with self.kind(api, stream):
                    self.send(api("reasoner", stream=stream))
                    self.assertEqual((self.length_sent(), self.units()), (32000, 642))
                    self.assertNotIn(CUT_OFF, self.logged())

    def test_a_fallback_gets_its_own_default(self):
        for api in (chat, unlimited_message):
            for first, second, length in (("reasoner-down", "gpt", 4096), ("gpt-down", "reasoner", 32000)):
                with self.kind(api, first):
                    self.send(api(first, fallbacks=[second]))
                    self.assertEqual((self.length_sent(), self.units()), (length, 642))

    def test_a_small_quota_reduces_the_default(self):
        for quota, length in ((200_000, 16000), (70_000, 8000), (40_000, 4096)):
            for api in (chat, unlimited_message):
                with self.kind(quota, api):
                    self.proxy.apply(PLAN.replace("1000000/month", f"{quota}/month"))
                    self.send(api("reasoner"))
                    self.assertEqual((self.length_sent(), self.units()), (length, 642))
                    self.assertEqual(CUT_OFF in self.logged(), length == 4096)

    def test_each_answer_that_the_default_cuts_off_is_logged_once(self):
        for api in (chat, response, unlimited_message):
            for model in ("gpt-thinking", "claude-thinking"):
                for stream in (False, True):
                    with self.kind(api, model, stream):
                        self.send(api(model, stream=stream))
                        self.assertEqual(self.units(), 642)
                        self.assertEqual(self.logged().count(f"`{model}` was {CUT_OFF} of 4096 tokens"), 1)

    def test_the_callers_own_limit_is_not_logged(self):
        for request in (chat("reasoner", max_tokens=4096), message("claude-thinking", max_tokens=4096)):
            with self.kind(request):
                self.send(request)
                self.assertEqual((self.length_sent(), self.units()), (4096, 642))
                self.assertNotIn(CUT_OFF, self.logged())

    def test_a_timeout_costs_the_hold(self):
        with self.kind("timeout"):
            self.send(chat("reasoner-stuck", timeout=1), 408)
            self.assertIn(self.units(), range(256_001, 256_020))
            self.assert_warned("costs its estimate")
            self.assertNotIn(CUT_OFF, self.logged())

    def test_the_page_states_how_many_parallel_calls_fit(self):
        self.proxy.apply(FILES["policy.toml"])
        counts = [int(count) for count in re.findall(r"\| (\d+) \|$", PAGE, re.MULTILINE)]
        requests = (chat("reasoner-held"), chat("gpt-held"), chat("gpt-held", max_tokens=2000))
        for request, count in zip(requests, counts, strict=True):
            with self.kind(request), ThreadPoolExecutor(count) as pool:
                try:
                    calls = [pool.submit(self.send, request) for _ in range(count)]
                    until(lambda n=count, calls=calls: len(self.provider.bodies) == n or any(c.done() for c in calls))
                    self.send(request, 429)
                finally:
                    self.provider.may_break.set()
                for call in calls:
                    call.result()

    def test_cache_writes_count_as_input_unless_the_policy_has_their_meter(self):
        for weight, units in (("cache_write = 1.25, ", 652), ("", 642)):
            self.proxy.apply(PLAN.replace("cache_write = 1.25, ", weight))
            for api in (chat, response, message):
                for model in ("gpt-caching", "claude-caching"):
                    for stream in (False, True):
                        with self.kind(weight, api, model, stream):
                            self.send(api(model, stream=stream))
                            self.assertEqual(self.units(), units)

    def test_media_is_refused_beside_a_budget_in_dollars(self):
        budget = '[api.litellm.limit.budget]\nper = ["team"]\nmeter = "microdollars"\ncalendar = "9000000/month"\n'
        self.proxy.apply(PLAN + budget)
        for name in ("new pictures", "speech", "transcript by seconds", "rerank"):
            with self.kind(name):
                self.assertIn("`no_tokens`", self.send(METERED[name], 403).text)
                self.assertEqual((self.provider.bodies, self.charged()), ([], {}))

        with self.kind("excluded from the plan"):
            self.proxy.apply(PLAN.replace('meter = "price"', 'meter = "price"\nexcept.model = "speak"') + budget)
            self.send(METERED["speech"])


class ExplicitDefault(Plan):
    variables = (("TOLLKEEPER_MAX_TOKENS", "4096"),)

    def test_the_setting_applies_to_reasoning_models(self):
        with self.kind("explicit"):
            self.send(chat("reasoner", reasoning_effort="high"))
            self.assertEqual((self.length_sent(), self.units()), (4096, 642))
            self.assert_warned(CUT_OFF)


class Models(unittest.TestCase):
    def test_default_lengths_follow_litellms_model_list(self):
        from tollkeeper.litellm import estimates

        high = {"reasoning_effort": "high"}
        for model, params, length in [
            ("openai/gpt-4o", {}, 4096),
            ("openai/gpt-5", {}, 32000),
            ("openai/gpt-5-chat-latest", {}, 16384),
            ("openai/gpt-5.1", {}, 4096),
            ("openai/gpt-5.1", high, 32000),
            ("openai/gpt-5.1", {"reasoning": {"effort": "none"}}, 4096),
            ("openai/responses/o3", {}, 32000),
            ("azure/eu/gpt-5", {}, 32000),
            ("azure/production", {}, 4096),
            ("azure/production", high, 32000),
            ("gemini/gemini-2.5-pro", {}, 32000),
            ("gemini/gemini-2.5-flash", {"reasoning_effort": "disable"}, 4096),
            ("deepseek/deepseek-r1", {}, 8192),
            ("deepinfra/deepseek-ai/DeepSeek-R1", {}, 32000),
            ("hosted_vllm/DeepSeek-R1", {}, 4096),
            ("xai/grok-4.20-non-reasoning", {}, 4096),
            ("anthropic/claude-sonnet-4-5", {}, 4096),
            ("anthropic/claude-sonnet-4-5", high, 8192),
            ("anthropic/claude-opus-4-6", {}, 4096),
            ("anthropic/claude-opus-4-6", high, 32000),
            ("anthropic/claude-opus-4-6", {"thinking": {"type": "adaptive"}}, 32000),
            ("anthropic/claude-opus-4-6", {"thinking": {"type": "enabled", "budget_tokens": 2000}}, 6096),
            ("anthropic/claude-opus-4-7", {"thinking": {"type": "disabled"}}, 4096),
        ]:
            with self.subTest(model, **params):
                deployment = estimates.Deployment.of({"model": model}, None)
                self.assertEqual(estimates.default_length(params, deployment, "acompletion", 32000), length)
