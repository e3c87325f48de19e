"""Starts the real LiteLLM proxy with the adapter, between a Tollkeeper server and the stand-in provider."""

import json
import os
import shutil
import sys
import tempfile
import threading
from collections import Counter
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[3] / "tests/support"))
import harness
import httpx
from harness import free_port
from provider import PRICES, Provider

CLIENTS = Path(__file__).resolve().parents[2]
PATIENCE = 300
# LiteLLM would download these.
FILES = ("MODEL_COST_MAP", "ANTHROPIC_BETA_HEADERS", "BLOG_POSTS", "POLICY_TEMPLATES", "AUTOROUTER_PRESETS")
OFFLINE = {f"LITELLM_LOCAL_{name}": "True" for name in FILES} | {"HF_HUB_OFFLINE": "1", "NO_PROXY": "127.0.0.1"}
MOODS = ("down", "flaky", "filtered", "slow", "stuck", "broken", "cut", "garbled", "thinking", "caching", "held")
MOODS += ("overloaded", "interrupted")

KEYS = """from litellm.proxy._types import UserAPIKeyAuth
async def find(request, api_key):
    return UserAPIKeyAuth(api_key=api_key, team_id=api_key[3:], user_id="ann")
"""
POLICY = """schema = 1
[api.litellm]
log_attrs = ["team", "model"]
meter.price = { input = 2, cached = 1, output = 10 }
[api.litellm.limit]
budget = { per = ["team"], meter = "tokens", sliding = "20000/hour" }
open = { per = ["team"], concurrent = 100, lease = "10min" }
""" + "".join(
    f'{meter} = {{ per = ["team", "model"], meter = "{meter}", calendar = "1000000/month", keep = "90day" }}\n'
    for meter in ("requests", "tokens", "microdollars", "input", "cached", "output", "price")
)
# A weighted plan refuses the models that report no tokens.
TOKENLESS = ["draw", "speak", "voice", "priced-voice", "whisper", "rerank"]
POLICY = POLICY.replace('meter = "price"', f'meter = "price", except.model = {json.dumps(TOKENLESS)}')
POLICY += """[api.weighted]
meter.price = { input = 2, cached = 1, output = 10 }
limit.open = { per = ["team"], concurrent = 100, lease = "10min" }
limit.price = { per = ["team"], meter = "price", calendar = "1000000/month", keep = "90day" }
[api.misnamed]
meter.tokens = { input = 2, output = 10 }
meter.price = { input = 2, cached = 1, output = 10 }
limit.price = { per = ["team"], meter = "price", calendar = "1000000/month" }
limit.tokens = { per = ["team"], meter = "tokens", calendar = "1000000/month" }
[api.money]
meter.microdollars = { tokens = 0.1 }
limit.money = { meter = "microdollars", calendar = "1000000/month" }
"""


def models(url):
    by_token = {
        "input_cost_per_token": PRICES["input"] / 1e6,
        "cache_read_input_token_cost": PRICES["cached"] / 1e6,
        "output_cost_per_token": PRICES["output"] / 1e6,
        "output_cost_per_reasoning_token": PRICES["output"] / 1e6,
    }

    def model(name, real, mood="well", prices=by_token, **more):
        params = {"model": real, "api_base": f"{url}/{mood}", "api_key": "none", **prices, **more}
        return {"model_name": name, "litellm_params": params, "model_info": {"id": f"id-{name}"}}

    writers = {"gpt": "openai/gpt-4o", "claude": "anthropic/claude-sonnet-4-5", "gemini": "gemini/gemini-2.5-flash"}
    for name, real in writers.items():
        yield model(name, real)
        yield model(f"{name}-short", real, max_tokens=256)
        for number in (1, 2):
            yield model(f"{name}-pair", real) | {"model_info": {"id": f"id-{name}-{number}"}}
        for mood in MOODS:
            yield model(f"{name}-{mood}", real, mood)
    yield model("reasoner", "openai/gpt-5", "thinking")
    for mood in ("held", "stuck", "down"):
        yield model(f"reasoner-{mood}", "openai/gpt-5", mood)
    yield model("falls-back", "openai/gpt-4o", "down")
    yield model("mixed", "anthropic/claude-sonnet-4-5", "down", order=1) | {"model_info": {"id": "id-mixed-1"}}
    yield model("mixed", "openai/gpt-4o", order=2)
    for number in (1, 2):
        yield model("down-twice", "openai/gpt-4o", "down") | {"model_info": {"id": f"id-down-{number}"}}
    yield model("held-down", "openai/gpt-4o", "held-down")
    yield model("mute", "openai/gpt-4o", "mute")
    yield model("impatient", "openai/gpt-4o", "stuck", timeout=0.5)
    yield model("endless", "openai/gpt-4o", max_tokens=-1)
    yield model("small", "openai/gpt-4")
    yield model("wild/*", "openai/*")
    yield model("instruct", "text-completion-openai/gpt-3.5-turbo-instruct")
    yield model("embed", "openai/text-embedding-3-small")
    yield model("embed-down", "openai/text-embedding-3-small", "down")
    yield model("transcribe", "openai/gpt-4o-transcribe")
    yield model("moderate", "openai/omni-moderation-latest")
    yield model("draw", "openai/dall-e-2", prices={"input_cost_per_image": PRICES["pictures"] / 1e6})
    yield model("speak", "openai/tts-1", prices={})
    yield model("voice", "openai/gpt-4o-mini-tts", prices={})
    yield model(
        "priced-voice", "openai/gpt-4o-mini-tts", prices={"input_cost_per_character": PRICES["characters"] / 1e6}
    )
    yield model("repeats", "openai/gpt-4o", "repeating")
    yield model("whisper", "openai/whisper-1", prices={})
    yield model("rerank", "cohere/rerank-v3.5", prices={})


class Proxy:
    def __init__(self, stack, router_settings=(), **variables):
        self.stack = stack
        self.folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self.provider = stack.enter_context(Provider())
        threading.Thread(target=self.provider.serve_forever, daemon=True).start()
        stack.callback(self.provider.shutdown)

        self.server, admin = f"127.0.0.1:{free_port()}", f"127.0.0.1:{free_port()}"
        (self.folder / "policy.toml").write_text(POLICY)
        flags = ["--for-tests", "--listen", self.server, "--admin", admin, "--policy", "policy.toml"]
        self.admin = self.start([os.path.abspath(os.environ["TOLLKEEPER"]), "serve", *flags], admin, "/readyz", {})
        self.server_process = self.last_process

        config = {
            "model_list": list(models(self.provider.url)),
            "router_settings": {
                "num_retries": 0,
                "model_group_alias": {"large": "gpt", "hidden": {"model": "gpt", "hidden": True}},
                "disable_cooldowns": True,
                "fallbacks": [{"falls-back": ["claude"]}],
                "content_policy_fallbacks": [{"gpt-filtered": ["claude"]}],
                **dict(router_settings),
            },
            "mcp_servers": {"tools": {"url": f"{self.provider.url}/mcp", "transport": "http", "allow_all_keys": True}},
            "general_settings": {"custom_auth": "keys.find", "master_key": "sk-" + os.urandom(16).hex()},
            "litellm_settings": {
                "callbacks": ["hooks.hooks", "tollkeeper_litellm.limiter", "websearch_interception"],
                "telemetry": False,
                "cache": True,
                "cache_params": {"type": "local", "mode": "default_off"},
            },
        }
        (self.folder / "config.yaml").write_text(json.dumps(config))
        (self.folder / "keys.py").write_text(KEYS)
        shutil.copy(Path(__file__).with_name("hooks.py"), self.folder)
        shutil.copy(CLIENTS / "litellm/tollkeeper_litellm.py", self.folder)

        variables = OFFLINE | {"TOLLKEEPER_SERVER": self.server, "TOLLKEEPER_TIMEOUT": "60"} | variables
        variables["PYTHONPATH"] = f"{self.folder}:{CLIENTS / 'python'}"
        for name in ("OPENAI", "ANTHROPIC", "GEMINI"):
            variables |= {f"{name}_API_BASE": f"{self.provider.url}/well", f"{name}_API_KEY": "none"}
        port = str(free_port())
        command = [Path(sys.executable).with_name("litellm"), "--config", "config.yaml"]
        command += ["--host", "127.0.0.1", "--port", port]
        self.http = self.start(command, f"127.0.0.1:{port}", "/health/liveliness", variables)

    def start(self, command, address, ready, variables):
        limits = httpx.Limits(max_connections=None)
        client = httpx.Client(base_url=f"http://{address}", timeout=PATIENCE, trust_env=False, limits=limits)
        client.headers["Connection"] = "close"
        self.stack.enter_context(client)
        log = self.folder / f"{Path(command[0]).name}.log"
        options = {"despite": httpx.TransportError, "seconds": PATIENCE, "cwd": self.folder, "env": os.environ | variables}
        self.last_process = harness.start_server(self.stack, command, log, lambda: client.get(ready).is_success, **options)
        return client

    def apply(self, policy):
        files = [{"name": "policy.toml", "text": policy}]
        response = self.admin.post("/v1/policy", json={"origin": "test", "files": files})
        assert response.is_success, response.text

    def totals(self, api, **attributes):
        response = self.admin.post("/v1/history/totals", json={"api": api, "attributes": attributes})
        assert response.is_success, response.text
        sums = Counter()
        for row in response.json()["totals"]:
            sums[row["limit"].split(".")[0]] += row["units"]
        return +sums


def until(holds):
    harness.until("the test's condition holds", holds, seconds=PATIENCE, pause_max=0.02)
