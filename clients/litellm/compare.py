"""Runs the real LiteLLM proxy in front of a fake model, limited by LiteLLM itself and by Tollkeeper.

    python3 compare.py PATH/TO/tollkeeper

It needs `litellm[proxy]` and `redis-server`. Each limiter gets two proxies, which share Redis or
Tollkeeper. Waves of 50 parallel calls run until a whole wave is denied. The model counts what it has
served. The script fails if Tollkeeper lets more than a budget pass, or if its count differs from
the model's.
"""

import asyncio
import json
import os
import random
import sys
import tempfile
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from importlib.metadata import version
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.path += [str(HERE.parent / "python"), str(HERE.parents[1] / "tests/support")]
os.environ["LITELLM_LOCAL_MODEL_COST_MAP"] = "True"

import aiohttp
import litellm
import tollkeeper
from aiohttp import web
from harness import free_port, is_listening, start_server, until
from litellm.proxy._types import UserAPIKeyAuth, hash_token
from litellm.proxy.hooks.proxy_track_cost_callback import ProxyDBLogger

PARALLEL, WAVES_MAX, PATIENCE = 50, 12, 300
# The budgets of policy.toml. A dollar buys 10,000 tokens.
TOKENS, DOLLARS, PRICE = 20_000, 1.0, 0.0001
ENGLISH = "Tell me about the toll roads of the old empire. " * 10
CHINESE = "请告诉我古代帝国的收费道路是怎样管理的。" * 40


@dataclass
class Case:
    title: str
    money: bool = False
    stream: bool = False
    prompt: str = ENGLISH
    longest: int = 1000  # Answers have from a quarter of this to all of it.
    sends_max_tokens: bool = True
    tuned: bool = False  # Whether LiteLLM gets the same estimate as the adapter.
    failing: float = 0


CASES = [
    Case("tokens"),
    Case("tokens, streams", stream=True),
    Case("tokens, 30 % of calls fail", failing=0.3),
    Case("tokens, no `max_tokens`", longest=4096, sends_max_tokens=False),
    Case("the same, with LiteLLM's estimate set", longest=4096, sends_max_tokens=False, tuned=True),
    Case("tokens, long Chinese prompts", prompt=CHINESE, longest=200),
    Case("money", money=True),
    Case("money, streams", money=True, stream=True),
]

# This settles LiteLLM's own reservations of money. Without a database, LiteLLM does not install it.
cost_tracker = ProxyDBLogger()


async def authenticate(request, api_key):
    """Runs in the proxies, in place of their database. A key is `sk-LIMITER-CASE-ANYTHING`."""
    _, limiter, number, *_ = api_key.split("-")
    case = CASES[int(number)]
    if limiter == "tollkeeper":
        return UserAPIKeyAuth(api_key=api_key, team_id=api_key if case.money else None)
    if case.money:
        return UserAPIKeyAuth(api_key=api_key, max_budget=DOLLARS)
    metadata = {"default_estimated_output_tokens": case.longest} if case.tuned else {}
    return UserAPIKeyAuth(api_key=api_key, tpm_limit=TOKENS, metadata=metadata)


class Model:
    """Holds its answers until every call of a wave has arrived or was denied, so that all overlap."""

    def begin(self, case):
        self.case, self.random, self.tokens, self.arrived = case, random.Random(23), 0, 0
        self.gate = asyncio.Event()

    async def chat(self, request):
        body = await request.json()
        fails = self.random.random() < self.case.failing
        length = self.random.randint(self.case.longest // 4, self.case.longest)
        length = min(length, body.get("max_completion_tokens") or body.get("max_tokens") or length)
        self.arrived += 1
        await self.gate.wait()
        if fails:
            return web.json_response({"error": {"message": "out of order"}}, status=500)
        prompt = litellm.token_counter("fake", messages=body["messages"])
        self.tokens += prompt + length
        usage = {"prompt_tokens": prompt, "completion_tokens": length, "total_tokens": prompt + length}
        head = {"id": os.urandom(8).hex(), "created": 0, "model": "fake"}
        message = {"role": "assistant", "content": " toll" * length}
        if not body.get("stream"):
            choice = {"index": 0, "message": message, "finish_reason": "stop"}
            return web.json_response({**head, "choices": [choice], "usage": usage})
        response = web.StreamResponse(headers={"Content-Type": "text/event-stream"})
        await response.prepare(request)
        with suppress(ConnectionError):
            for event in (
                {"choices": [{"index": 0, "delta": message}]},
                {"choices": [{"index": 0, "delta": {}, "finish_reason": "stop"}]},
                {"choices": [], "usage": usage},
            ):
                await response.write(f"data: {json.dumps(head | event)}\n\n".encode())
                await asyncio.sleep(0.3)
            await response.write(b"data: [DONE]\n\n")
        return response


class Bench:
    def __init__(self, stack, http):
        self.stack, self.http, self.model = stack, http, Model()
        self.folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))

    async def start(self, program):
        model, redis, server = free_port(), free_port(), free_port()
        app = web.Application()
        app.router.add_post("/chat/completions", self.model.chat)
        runner = web.AppRunner(app)
        await runner.setup()
        await web.TCPSite(runner, "127.0.0.1", model).start()
        await self.spawn(redis, ["redis-server", "--bind", "127.0.0.1", "--port", redis])
        self.address = f"127.0.0.1:{server}"
        flags = ["--listen", self.address, "--admin", "127.0.0.1:0", "--policy", HERE / "policy.toml"]
        self.server = await self.spawn(server, [program, "serve", *flags])
        self.proxies = {}
        for limiter in ("litellm", "tollkeeper"):
            path = self.folder / f"{limiter}.yaml"
            path.write_text(json.dumps(config(limiter, model, redis)))
            self.proxies[limiter] = [await self.start_proxy(path) for _ in range(2)]

    async def start_proxy(self, path):
        port, program = free_port(), Path(sys.executable).with_name("litellm")
        await self.spawn(
            port,
            [program, "--config", path, "--host", "127.0.0.1", "--port", port],
            PYTHONPATH=f"{HERE}:{HERE.parent / 'python'}",
            TOLLKEEPER_SERVER=self.address,
            TOLLKEEPER_TIMEOUT="20",
            # The same window as in policy.toml, so that no tokens return during a case.
            LITELLM_RATE_LIMIT_WINDOW_SIZE="3600",
        )
        return f"http://127.0.0.1:{port}"

    async def spawn(self, port, command, **variables):
        log, options = self.folder / f"{port}.log", {"cwd": self.folder, "env": os.environ | variables}
        return await asyncio.to_thread(
            start_server, self.stack, command, log, lambda: is_listening(port), seconds=PATIENCE, **options
        )

    def post(self, key, body, path="chat/completions", proxy=0):
        url = f"{self.proxies[key.split('-')[1]][proxy % 2]}/v1/{path}"
        # All calls to the adapter claim the same id. The adapter must not trust that id.
        headers = {"Authorization": f"Bearer {key}"} | ({"x-litellm-call-id": "same"} if "tollkeeper" in key else {})
        return self.http.post(url, json={"model": "fake", **body}, headers=headers)

    async def call(self, key, case, index):
        body = {"messages": [{"role": "user", "content": case.prompt}], "stream": case.stream}
        if case.sends_max_tokens:
            body["max_tokens"] = case.longest
        async with self.post(key, body, proxy=index) as response:
            text = await response.text()
        if response.status == 429 or "budget_exceeded" in text:
            assert "tollkeeper" not in key or "Retry-After" in response.headers, response.headers
            return "denied"
        assert response.status == 200 or "out of order" in text, text
        return "passed"

    async def run(self, limiter, case):
        """Returns the share of the budget that the model has served."""
        key, model = f"sk-{limiter}-{CASES.index(case)}", self.model
        model.begin(case)
        for _ in range(WAVES_MAX):
            model.arrived, model.gate = 0, asyncio.Event()
            calls = [asyncio.create_task(self.call(key, case, index)) for index in range(PARALLEL)]
            await asyncio.to_thread(
                until, "a whole wave", lambda: model.arrived + sum(call.done() for call in calls) >= PARALLEL, seconds=PATIENCE
            )
            model.gate.set()
            if "passed" not in await asyncio.gather(*calls):
                break
            # Both limiters settle in the background.
            await asyncio.sleep(2)
        share = model.tokens * PRICE / DOLLARS if case.money else model.tokens / TOKENS
        if limiter == "tollkeeper":
            assert 0 < share <= 1, (case.title, share)
            await self.expect(key, model.tokens, case.money)
        return share

    async def expect(self, key, tokens, money=False, slack=0):
        """Waits until Tollkeeper has charged these tokens, give or take `slack`."""
        who = {"method": "POST", "path": "/", "key": hash_token(key), "team": key, "model": "fake"}
        async with tollkeeper.AsyncClient(self.address) as client:
            for _ in range(PATIENCE):
                limits = (await client.peek("litellm", who)).limits
                used = [
                    limits[name].limit - limits[name].remaining for name in ("key_tokens.hour", "team_budget.month")
                ]
                if abs(used[0] - tokens) <= slack and used[1] == (round(tokens * PRICE * 1e6) if money else 0):
                    return
                await asyncio.sleep(0.1)
        raise AssertionError(f"{key}: expected {tokens} tokens, but Tollkeeper has {used}")

    async def single_calls(self):
        """Tests the adapter with other endpoints, a client that leaves, a timeout and an outage."""
        chat = {"messages": [{"role": "user", "content": ENGLISH}], "max_tokens": 1000}
        for name, path, body in [
            ("anthropic", "messages", chat),
            ("anthropic_stream", "messages", chat | {"stream": True}),
            ("responses", "responses", {"input": ENGLISH}),
            ("leaves", "chat/completions", chat | {"stream": True}),
        ]:
            self.model.begin(CASES[0])
            self.model.gate.set()
            async with self.post(key := f"sk-tollkeeper-0-{name}", body, path) as response:
                assert response.status == 200, await response.text()
                assert int(response.headers["x-ratelimit-remaining-tokens"]) < TOKENS - 1000, name
                await (response.content.readline() if name == "leaves" else response.read())
            # A stream that is cut off has no usage, so LiteLLM counts its tokens itself.
            await self.expect(key, self.model.tokens, slack=10 if name == "leaves" else 0)
        self.model.gate.clear()
        async with self.post(key := "sk-tollkeeper-0-late", chat | {"timeout": 1}) as response:
            assert response.status == 408, await response.text()
        await self.expect(key, 1000 + litellm.token_counter("fake", messages=chat["messages"]))
        self.server.kill()
        async with self.post(key, chat) as response:
            assert response.status == 503, await response.text()


def config(limiter, model, redis):
    prices = {"input_cost_per_token": PRICE, "output_cost_per_token": PRICE}
    fake = {"model": "hosted_vllm/fake", "api_base": f"http://127.0.0.1:{model}", "api_key": "none", **prices}
    fake["use_chat_completions_api"] = True
    general = {"custom_auth": "compare.authenticate", "master_key": f"sk-{os.urandom(16).hex()}"}
    settings = {}
    if limiter == "tollkeeper":
        settings["callbacks"] = ["tollkeeper_litellm.limiter"]
    else:
        settings["callbacks"] = ["compare.cost_tracker"]
        # Without this, LiteLLM skips its budgets for keys from `custom_auth`.
        general["custom_auth_run_common_checks"] = True
        general["coordination_redis"] = {"host": "127.0.0.1", "port": redis}
    return {
        "model_list": [{"model_name": "fake", "litellm_params": fake}],
        "router_settings": {"num_retries": 0, "disable_cooldowns": True},
        "general_settings": general,
        "litellm_settings": settings,
    }


async def main(program):
    with ExitStack() as stack:
        async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(force_close=True)) as http:
            bench = Bench(stack, http)
            await bench.start(Path(program).resolve())
            print(f"| budget used | LiteLLM {version('litellm')} | Tollkeeper |\n| --- | --- | --- |")
            for case in CASES:
                own, ours = [await bench.run(limiter, case) for limiter in bench.proxies]
                print(f"| {case.title} | {own * 100:.0f} % | {ours * 100:.0f} % |", flush=True)
            await bench.single_calls()
            print("Tollkeeper kept every budget, and charged what the model served.")


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1])) if len(sys.argv) == 2 else sys.exit(__doc__)
