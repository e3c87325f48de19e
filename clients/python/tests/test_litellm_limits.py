"""The LiteLLM adapter refuses a call only if an applicable limit would be charged incorrectly. Runs without LiteLLM."""

import asyncio
import hashlib
import os
import tempfile
import unittest
from pathlib import Path
from unittest import mock

from tollkeeper import AsyncClient, Denied
from tollkeeper.litellm import catalog
from tollkeeper.litellm.meters import Meters, MisnamedSum, UnknownMeters
from tollkeeper.litellm.probes import Obstacle
from tollkeeper.litellm.usage import PARTS, Usage, of_counts
from tollkeeper.testing import Server

PROGRAM = os.environ.get("TOLLKEEPER", "")
CALL = {"method": "POST", "path": "/anthropic/v1/messages", "key": "k", "team": "a", "model": "claude"}
PASS_THROUGH = [Obstacle("pass_through")]

TWO_CALLS = 'limit.calls = { per = ["key"], sliding = "2/hour" }\n'
OTHER_TEAM = 'limit.other = { on = { team = "b" }, meter = "tokens", sliding = "100/hour" }\n'
TOTAL = 'limit.total = { per = ["key"], calendar = "unlimited/month", keep = "40day" }\n'
SHARED_TOTAL = 'limit.total = { calendar = "unlimited/month", keep = "40day" }\n'
PRICE = "meter.price = { input = 2, output = 10 }\n"
FEE = "meter.fee = { requests = 50 }\n"


def tokens(keys):
    return f'limit.usage = {{ per = ["key"], meter = "tokens", {keys} }}\n'


def chain(meter, plan, overage, split):
    keys = f'per = ["key"], meter = "{meter}"'
    return (
        f'limit.plan = {{ {keys}, calendar = "{plan}/month", otherwise = "overage", split = {split} }}\n'
        f'limit.overage = {{ {keys}, calendar = "{overage}/month" }}\n'
    )


# Each policy admits exactly two calls.
NEEDS_NO_USAGE = {
    "requests only": TWO_CALLS,
    "other team": TWO_CALLS + OTHER_TEAM,
    "other model": TWO_CALLS + tokens('sliding = "100/hour", on = { model = "gpt*" }'),
    "other route": TWO_CALLS + tokens('sliding = "100/hour", on = "/v1/*"'),
    "other key": TWO_CALLS + tokens('sliding = "100/hour", except = { key = "k" }'),
    "missing attribute": TWO_CALLS + 'limit.u = { per = ["org"], missing = "skip", meter = "tokens", fixed = "9/day" }',
    "unlimited tier": 'tiers = ["free", "pro"]\ntier_default = "pro"\n'
    + TWO_CALLS
    + tokens('sliding.tier = { free = "100/hour", pro = "unlimited" }'),
    "free model": TWO_CALLS + tokens('sliding = "100/hour", cost.attr.model = { claude = 0, "*" = 1 }'),
    "off": TWO_CALLS + tokens('sliding = "100/hour", mode = "off"'),
    "shadow": TWO_CALLS + tokens('sliding = "100/hour", mode = "shadow"'),
    "shadow sum": TWO_CALLS + PRICE + 'limit.plan = { meter = "price", sliding = "100/hour", mode = "shadow" }',
    "permits": OTHER_TEAM + 'limit.open = { concurrent = 2, lease = "1min" }',
    "cap": TWO_CALLS + OTHER_TEAM + "limit.size = { cap = 1 }",
    "request total": TWO_CALLS + OTHER_TEAM + TOTAL,
    "request total and unknown meter": TWO_CALLS + TOTAL + 'limit.i = { on = "/v1/*", meter = "i", fixed = "9/day" }',
    "requests as debt": OTHER_TEAM + 'limit.calls = { per = ["key"], sliding = "2/hour", charge = "debt" }',
    "unlimited window": OTHER_TEAM + 'limit.calls = { fixed = "2/hour, unlimited/day" }',
    "sum of requests": FEE + 'limit.fees = { meter = "fee", sliding = "100/hour" }',
    "sum of requests and other team": OTHER_TEAM + FEE + 'limit.fees = { meter = "fee", sliding = "100/hour" }',
    "chain": OTHER_TEAM + chain("requests", 1, 1, "false"),
    "split chain": OTHER_TEAM + chain("requests", 1, 1, "true"),
    "unlimited overage": TWO_CALLS + OTHER_TEAM + chain("requests", 1, "unlimited", "false"),
    "unlimited split overage": TWO_CALLS + OTHER_TEAM + chain("requests", 1, "unlimited", "true"),
    "unknown meter elsewhere": TWO_CALLS + 'limit.images = { on = "/v1/*", meter = "images", sliding = "9/hour" }',
    "reported unknown meter": TWO_CALLS + 'limit.gpu = { meter = "gpu", sliding = "9/hour", charge = "reported" }',
}
NEEDS_USAGE = {
    "sliding": tokens('sliding = "100/hour"'),
    "permits": tokens('concurrent = 100, lease = "1min"'),
    "cap": 'limit.size = { meter = "tokens", cap = 100 }',
    "money": 'limit.money = { meter = "microdollars", calendar = "100/month" }',
    "sum": PRICE + 'limit.plan = { meter = "price", sliding = "100/hour" }',
    "sum with a fee": 'meter.p = { requests = 1, output = 0.001 }\nlimit.plan = { meter = "p", sliding = "100/hour" }',
    "billed without a quota": tokens('calendar = "unlimited/month", keep = "90day"'),
    "sum billed without a quota": PRICE + 'limit.plan = { meter = "price", calendar = "unlimited/month" }',
    "billed beside a request total": TOTAL + tokens('calendar = "unlimited/month"'),
    "own sum with a fee billed without a quota": "meter.p = { requests = 1, output = 1 }\n"
    + 'limit.plan = { per = ["key"], meter = "p", calendar = "unlimited/month" }',
    "debt": tokens('sliding = "100/hour", charge = "debt"'),
    "debt beside a split chain": tokens('fixed = "9/day", charge = "debt"') + chain("requests", 9, "unlimited", "true"),
    "chain": chain("tokens", 100, "unlimited", "false"),
    "split chain": chain("tokens", 100, "unlimited", "true"),
}


@unittest.skipUnless(PROGRAM, "TOLLKEEPER is not set")
class Limits(unittest.IsolatedAsyncioTestCase):
    def setUp(self):
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        path = Path(directory.name, "policy.toml")
        path.write_text(f"schema = 1\n[api.litellm]\n{TWO_CALLS}")
        with mock.patch.dict(os.environ, TOLLKEEPER_PROGRAM=PROGRAM):
            self.server = Server(path)
        self.addCleanup(self.server.close)
        self.client = AsyncClient(self.server.address, timeout=60, log=mock.Mock())
        self.addAsyncCleanup(self.client.close)
        self.meters = Meters(self.client, "litellm", 60, False)

    def apply(self, policy):
        self.server.reset()
        files = [{"name": "policy.toml", "text": f"schema = 1\n[api.litellm]\n{policy}"}]
        self.server.post("/v1/policy", {"origin": "test", "files": files})

    async def call(self, obstacles=PASS_THROUGH):
        return await self.meters.reserve(CALL, Usage(), 1, obstacles)

    async def assert_admits_two_calls(self):
        await self.call()
        await self.call()
        with self.assertRaises(Denied) as denial:
            await self.call()
        self.assertEqual(denial.exception.answer.response.status, 429)

    async def remaining(self, limit):
        return (await self.client.peek("litellm", CALL)).limits[limit].remaining

    async def test_a_call_passes_if_no_limit_needs_its_usage(self):
        for name, policy in NEEDS_NO_USAGE.items():
            with self.subTest(name):
                self.apply(policy)
                await self.assert_admits_two_calls()

    async def test_a_call_is_refused_and_free_if_a_limit_needs_its_usage(self):
        for name, policy in NEEDS_USAGE.items():
            with self.subTest(name):
                self.apply(TWO_CALLS + policy)
                with self.assertRaisesRegex(catalog.Unmeterable, "`pass_through`"):
                    await self.call()
                self.assertEqual(await self.remaining("calls.hour"), 2)

    async def test_a_model_without_tokens_is_refused_if_a_sum_would_charge_it_nothing(self):
        """Regression: any limit on dollars let such a model pass a weighted plan for free."""
        money = 'limit.money = { per = ["key"], meter = "microdollars", calendar = "100/month" }\n'
        plan = 'limit.plan = { per = ["key"], meter = "price", %s }\n'
        finite = plan % 'sliding = "100/hour"'
        refused = [
            PRICE + finite,
            PRICE + plan % 'calendar = "unlimited/month"',
            PRICE + plan % 'sliding = "100/hour", charge = "debt"',
            PRICE + chain("price", 100, 100, "true"),
            PRICE + chain("price", 100, "unlimited", "true"),
            PRICE + chain("price", 0, "unlimited", "false"),
            "meter.price = { tokens = 2 }\n" + finite,
        ]
        passing = [
            "",
            tokens('sliding = "100/hour"'),
            'limit.output = { meter = "output", sliding = "100/hour" }',
            PRICE + plan % 'sliding = "100/hour", on = { model = "gpt" }',
            PRICE + plan % 'sliding = "100/hour", mode = "shadow"' + tokens('sliding = "100/hour"'),
            PRICE.replace("}", ", microdollars = 1 }") + finite,
            PRICE.replace("}", ", microdollars = 1 }") + chain("price", 100, "unlimited", "true"),
            FEE + 'limit.fees = { meter = "fee", sliding = "100/hour" }\n' + tokens('sliding = "100/hour"'),
        ]
        for budget in (money, money.replace("100/", "unlimited/")):
            for policy in refused + passing:
                with self.subTest(budget + policy):
                    self.apply(budget + policy)
                    call = self.call([Obstacle("no_tokens", PARTS)])
                    if policy in passing:
                        await call
                    else:
                        with self.assertRaisesRegex(catalog.Unmeterable, "`no_tokens`"):
                            await call

    async def test_cache_writes_are_input_unless_the_policy_has_their_meter(self):
        counts = {"input_tokens": 5, "cache_creation_input_tokens": 40, "cache_read_input_tokens": 20}
        for weights, units in (("", 45 + 2), (", cache_write = 1.25", 5 + 50 + 2)):
            with self.subTest(weights):
                price = f"meter.price = {{ input = 1, cached = 0.1{weights} }}\n"
                self.apply(price + 'limit.plan = { meter = "price", sliding = "100/hour" }')
                reservation = await self.meters.reserve(CALL, Usage(65), 1)
                await reservation.settle(self.meters.amounts(of_counts(counts, 0), reservation.answer.granted))
                self.assertEqual(await self.remaining("plan.hour"), 100 - units)

    async def test_only_a_quota_below_the_estimate_can_never_fit(self):
        self.apply(tokens('calendar = "100/month"'))
        self.assertFalse(await self.meters.can_ever_fit(CALL, Usage(1, 100)))
        await self.meters.reserve(CALL, Usage(1, 90), 1)
        self.assertTrue(await self.meters.can_ever_fit(CALL, Usage(1, 90)))

    async def test_a_new_token_limit_applies_to_the_next_call(self):
        await self.call()
        self.apply(TWO_CALLS + tokens('sliding = "100/hour"'))
        with self.assertRaises(catalog.Unmeterable):
            await self.call()
        self.assertEqual(await self.remaining("calls.hour"), 2)

    async def test_the_first_calls_after_a_policy_change_send_the_new_meter(self):
        for meter, amount in (("tokens", 40), ("microdollars", 60)):
            with self.subTest(meter):
                self.apply(TOTAL if meter == "tokens" else TOTAL + tokens('sliding = "1000/hour"'))
                await self.call([])
                self.apply(TOTAL + f'limit.new = {{ meter = "{meter}", sliding = "{amount}/hour" }}')
                calls = [self.meters.reserve(CALL, Usage(30, 10, dollars=60e-6), 1) for _ in range(6)]
                results = await asyncio.gather(*calls, return_exceptions=True)
                granted = [result.granted for result in results if not isinstance(result, Denied)]
                self.assertEqual(granted, [{"requests": 1, meter: amount}])

    async def test_a_policy_change_does_not_charge_a_call_twice(self):
        always = 'limit.calls = { sliding = "9/hour", charge = "always" }\n'
        await self.call([])
        self.apply(always + tokens('sliding = "100/hour"'))
        await self.meters.reserve(CALL, Usage(30, 10), 1)
        self.assertEqual((await self.remaining("calls.hour"), await self.remaining("usage.hour")), (8, 60))

    async def test_removing_the_last_usage_limit_applies_to_the_next_call(self):
        self.apply(SHARED_TOTAL + tokens('sliding = "100/hour"'))
        await self.call([])
        self.apply(SHARED_TOTAL + TWO_CALLS)
        await self.assert_admits_two_calls()

    async def test_a_check_without_a_reservation_sees_a_new_token_limit(self):
        await self.meters.check(CALL, PASS_THROUGH)
        self.apply(tokens('sliding = "100/hour"'))
        with self.assertRaises(catalog.Unmeterable):
            await self.meters.check(CALL, PASS_THROUGH)

    async def test_the_refusal_for_a_shared_total_names_the_limit_and_the_remedy(self):
        self.apply(SHARED_TOTAL + OTHER_TEAM)
        with self.assertRaisesRegex(catalog.Unmeterable, "`total`.*large finite quota"):
            await self.call()
        self.apply(SHARED_TOTAL.replace("unlimited", "1000000000") + OTHER_TEAM)
        await self.call()

    async def test_a_call_that_may_use_any_model(self):
        obstacles = [Obstacle("batches", other_models=frozenset(["gpt"]), any_model=True)]
        on_model = 'sliding = "100/hour", on = { model = "o3" }'
        self.apply(TWO_CALLS + TOTAL + tokens(on_model))
        with self.assertRaisesRegex(catalog.Unmeterable, "any model, so `usage` may"):
            await self.call(obstacles)

        for policy in (
            'log_attrs = ["model"]\n' + TOTAL + OTHER_TEAM,
            TWO_CALLS + TOTAL + tokens(on_model + ', mode = "shadow"'),
            'limit.calls = { sliding = "2/hour", on = { model = "o3" } }',
        ):
            with self.subTest(policy):
                self.apply(policy)
                await self.call(obstacles)

    async def test_debt_on_another_model_of_the_call_refuses_it(self):
        self.apply(tokens('sliding = "100/hour", on = { model = "gpt" }'))
        await self.client.adjust("litellm", CALL | {"model": "gpt"}, 101, limit="usage.hour")
        with self.assertRaises(catalog.Unmeterable):
            await self.call([Obstacle("pass_through", other_models=frozenset(["gpt"]))])

    async def test_the_operator_can_let_a_kind_pass(self):
        self.apply(TWO_CALLS + tokens('sliding = "100/hour"'))
        with mock.patch.object(catalog, "UNMETERED", {"pass_through"}):
            await self.assert_admits_two_calls()

    async def test_an_exhausted_token_limit_admits_nothing(self):
        self.apply(tokens('sliding = "100/hour"'))
        for used, error in ((100, catalog.Unmeterable), (1, Denied)):
            await self.client.adjust("litellm", CALL, used, limit="usage.hour")
            with self.assertRaises(error):
                await self.call()

    async def test_credits(self):
        for meter in ("requests", "tokens"):
            self.apply(OTHER_TEAM + f'limit.{meter} = {{ per = ["team"], meter = "{meter}", prepaid = true }}')
            grant = {"id": meter, "api": "litellm", "limit": meter, "key": {"team": "a"}, "amount": 2}
            self.server.post("/v1/credits/grant", grant)
            if meter == "requests":
                await self.assert_admits_two_calls()
            else:
                with self.assertRaises(catalog.Unmeterable):
                    await self.call()

    async def test_a_replaced_model_is_refused_only_if_a_limit_depends_on_the_model(self):
        obstacles = [Obstacle("several_models", other_models=frozenset(["gpt"]), replaces_model=True)]
        for keys in ('per = ["model"]', 'per = ["model"], missing = "skip"', 'on = { model = "gpt" }'):
            with self.subTest(keys), self.assertRaises(catalog.Unmeterable):
                self.apply(f'limit.calls = {{ sliding = "2/hour", {keys} }}')
                await self.call(obstacles)
        self.apply(TWO_CALLS + 'limit.other = { sliding = "2/hour", on = { model = "gemini" } }')
        await self.call(obstacles)

    async def test_an_applicable_limit_on_an_unknown_meter_is_an_error(self):
        for quota in ("100/month", "unlimited/month"):
            with self.subTest(quota), self.assertRaisesRegex(UnknownMeters, "tokns"):
                self.apply(TWO_CALLS + f'limit.usage = {{ meter = "tokns", calendar = "{quota}" }}')
                await self.call([])

    async def test_a_sum_named_tokens_is_an_error_only_if_its_weights_matter(self):
        async def reserve(output_weight, mode="enforce", sends_parts=False, sends_usage=True):
            weights = f"meter.tokens = {{ input = 1, cached = 1, output = {output_weight} }}\n"
            self.apply(weights + tokens(f'sliding = "100/hour", mode = "{mode}"'))
            # A new client, because the adapter caches what it knows about sums for a minute.
            async with AsyncClient(self.server.address, timeout=60, log=mock.Mock()) as client:
                await Meters(client, "litellm", 60, sends_parts, sends_usage).reserve(CALL, Usage(30, 10), 1)

        await reserve(1)
        self.assertEqual(await self.remaining("usage.hour"), 60)
        await reserve(4, mode="shadow")
        await reserve(4, sends_usage=False)
        for weight, sends_parts in ((1, True), (0.999999999, False), (4, False)):
            with self.subTest(weight), self.assertRaises(MisnamedSum):
                await reserve(weight, sends_parts=sends_parts)

    async def test_the_check_permission_is_enough_for_metered_calls(self):
        token = "a" * 40
        digest = hashlib.sha256(token.encode()).hexdigest()
        self.server.post("/v1/principals", {"name": "anonymous", "rights": "all"})
        self.server.post("/v1/principals", {"name": "proxy", "rights": "check", "token_sha256": digest})
        async with AsyncClient(self.server.address, timeout=60, token=token, log=mock.Mock()) as client:
            self.meters = Meters(client, "litellm", 60, False)
            await self.assert_admits_two_calls()

            money = 'limit.money = { meter = "microdollars", sliding = "100/hour" }'
            files = [{"name": "p.toml", "text": "schema = 1\n[api.litellm]\n" + tokens('sliding = "100/hour"') + money}]
            self.server.post("/v1/policy", {"origin": "test", "files": files})
            with self.assertRaises(catalog.Unmeterable):
                await self.call()
            await self.meters.reserve(CALL, Usage(prompt=30, answer=10), 1)
            self.assertEqual(await self.remaining("usage.hour"), 60)

            files = [{"name": "p.toml", "text": f"schema = 1\n[api.litellm]\n{TOTAL}"}]
            self.server.post("/v1/policy", {"origin": "test", "files": files})
            await self.call()
