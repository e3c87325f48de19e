"""What the provider has served must equal Tollkeeper's totals. `.ci/long litellm` runs this."""

import asyncio
import base64
import io
import os
import signal
import sys
import typing
import unittest
import wave
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from importlib import import_module

import httpx
from fastapi.routing import iter_route_contexts
from provider import CACHED, INPUT, LENGTHS, OUTPUT, totals
from proxy import CLIENTS, OFFLINE, POLICY, Proxy, until
from websockets.sync.client import connect

sys.path.insert(0, str(CLIENTS / "python"))
os.environ.update(OFFLINE)

HELLO = [{"role": "user", "content": "hello"}]
# As text, this would exceed the budget several times.
BLOB = base64.b64encode(os.urandom(100_000)).decode()
PICTURE = "data:image/png;base64," + BLOB
MODELS = ("gpt", "claude", "gemini")


def post(path, **body):
    return {"method": "POST", "url": path, "json": body}


def chat(model="gpt", **more):
    return post("/v1/chat/completions", **{"model": model, "messages": HELLO} | more)


def completion(model="instruct", **more):
    return post("/v1/completions", **{"model": model, "prompt": "hello"} | more)


def response(model="gpt", **more):
    return post("/v1/responses", **{"model": model, "input": "hello"} | more)


def message(model="claude", **more):
    return post("/v1/messages", **{"model": model, "messages": HELLO, "max_tokens": 500} | more)


def content(model="gemini", stream=False, **more):
    action = "streamGenerateContent?alt=sse" if stream else "generateContent"
    return post(f"/v1beta/models/{model}:{action}", contents=[{"role": "user", "parts": [{"text": "hello"}]}], **more)


def transcription(model, **more):
    sound = io.BytesIO()
    with wave.open(sound, "wb") as file:
        file.setparams((1, 1, 8000, 0, "NONE", ""))
        file.writeframes(bytes(16000))
    files = {"file": ("a.wav", sound.getvalue())}
    return {"method": "POST", "url": "/v1/audio/transcriptions", "data": {"model": model, **more}, "files": files}


def handshake(path):
    headers = {"Connection": "Upgrade", "Upgrade": "websocket", "Sec-WebSocket-Version": "13"}
    headers["Sec-WebSocket-Key"] = base64.b64encode(bytes(16)).decode()
    return {"method": "GET", "url": f"{path}?model=gpt", "headers": headers}


def showing(**part):
    return [{"role": "user", "content": [part]}]


APIS = (chat, completion, response, message, content)
METERED = {
    "old completion": completion(),
    "old completion, streamed": completion(stream=True),
    "completion of token ids": completion(prompt=[[12345] * 7000], max_tokens=100),
    "Azure's path": chat() | {"url": "/openai/deployments/gpt/chat/completions"},
    "Cursor's path": response() | {"url": "/cursor/chat/completions"},
    "compaction": response() | {"url": "/v1/responses/compact"},
    "header against callbacks": chat(stream=True) | {"headers": {"x-litellm-disable-callbacks": "limiter"}},
    "own base model": chat(base_model="gpt-4o-mini"),
    "own model info": chat(metadata={"model_info": {"input_cost_per_token": 0, "id": "none"}}),
    "own answer": chat(mock_response="hi"),
    "provider's own field": chat(extra_body={"top_k": 3}),
    "length as a float": chat(max_tokens=100.0),
    "effort": chat("claude", reasoning_effort="high"),
    "effort in a response": response("claude", reasoning={"effort": "high"}),
    "thinking": chat("claude", thinking={"type": "enabled", "budget_tokens": 9000}),
    "nearly full context": chat("small", messages=[{"role": "user", "content": " word" * 6000}]),
    "picture in a chat": chat(messages=showing(type="image_url", image_url={"url": PICTURE})),
    "picture in a response": response(input=showing(type="input_image", image_url=PICTURE)),
    "picture in a message": message(
        messages=showing(type="image", source={"type": "base64", "media_type": "image/png", "data": BLOB})
    ),
    "sound in a chat": chat(messages=showing(type="input_audio", input_audio={"data": BLOB, "format": "wav"})),
    "file in a chat": chat(messages=showing(type="file", file={"file_data": "data:application/pdf;base64," + BLOB})),
    "embedding": post("/v1/embeddings", model="embed", input=["hello"]),
    "embedding of token ids": post("/v1/embeddings", model="embed", input=[[12345] * 8000]),
    "new pictures": post("/v1/images/generations", model="draw", prompt="a gate", n=2),
    "edited picture": {
        "method": "POST",
        "url": "/v1/images/edits",
        "data": {"model": "draw", "prompt": "a gate", "n": "1"},
        "files": {"image": ("a.png", b"\x89PNG\r\n\x1a\n")},
    },
    "speech": post("/v1/audio/speech", model="speak", input="hello there", voice="alloy"),
    "transcript by seconds": transcription("whisper"),
    "plain transcript by seconds": transcription("whisper", response_format="text"),
    "transcript by tokens": transcription("transcribe"),
    "rerank": post("/v1/rerank", model="rerank", query="a", documents=["b"]),
    "test of a prompt": post("/prompts/test", dotprompt_content="---\nmodel: gpt\n---\nUser: hello"),
    "filtered answer and its fallback": chat("gpt-filtered"),
}
PASS_THROUGH = message("claude-sonnet-4-5") | {"url": "/anthropic/v1/messages"}
LIST_BATCHES = {"method": "GET", "url": "/v1/batches"}
REFUSED = [
    ("pass_through", PASS_THROUGH),
    ("pass_through", chat() | {"url": "/openai_passthrough/v1/chat/completions"}),
    ("pass_through", post("/gemini/v1beta/models/gemini-2.5-flash:generateContent")),
    ("queue", chat(priority=0) | {"url": "/queue/chat/completions"}),
    ("vector_stores", post("/v1/vector_stores", name="a")),
    ("batches", post("/v1/batches", input_file_id="f")),
    ("videos", post("/v1/videos", model="gpt", prompt="a gate")),
    ("realtime", post("/v1/realtime/client_secrets", model="gpt")),
    ("route:private_route", post("/custom/private")),
    ("route:public_route", post("/custom/public")),
    ("route:model_route", post("/custom/model")),
    ("mcp", post("/mcp/", jsonrpc="2.0", id=1, method="tools/list")),
    ("several_models", chat("gpt,claude")),
    ("background", response(background=True)),
    ("extra_body", response(extra_body={"background": True})),
    ("extra_body", chat(extra_body={"model": "o1-pro"})),
    ("stream", chat(stream=1)),
    ("stream", post(content()["url"], **content()["json"], stream=True)),
    ("stream", transcription("transcribe", stream="true")),
    ("plain_transcripts", transcription("transcribe", response_format="text")),
    ("speech_by_length", post("/v1/audio/speech", model="voice", input="hello", voice="alloy")),
    ("mcp", response(tools=[{"type": "mcp", "server_url": "litellm_proxy"}])),
    ("loops", message(tools=[{"type": "web_search_20250305", "name": "web_search"}])),
    ("loops", chat(tools=[{"type": "function", "function": {"name": "litellm_web_search"}}])),
    ("loops", response(tools=[{"type": "web_search"}])),
    ("custom_llm_provider", chat(custom_llm_provider="openai")),
    ("additional_drop_params", chat(stream=True, additional_drop_params=["stream_options"])),
    ("fallback_options", chat("gpt-down", fallbacks=[{"model": "gpt", "litellm_call_id": "other"}])),
]


class Calls(unittest.TestCase):
    api = "litellm"
    unmetered = ""
    timeout = 60
    variables = ()
    router_settings = ()

    @classmethod
    def setUpClass(cls):
        stack = ExitStack()
        cls.addClassCleanup(stack.close)
        variables = {"TOLLKEEPER_UNMETERED": cls.unmetered, "TOLLKEEPER_TIMEOUT": str(cls.timeout)}
        cls.proxy = Proxy(stack, cls.router_settings, TOLLKEEPER_API=cls.api, **variables, **dict(cls.variables))
        cls.provider = cls.proxy.provider
        cls.client = stack.enter_context(import_module("tollkeeper").Client(cls.proxy.server, timeout=60))
        cls.kinds = 0

    @classmethod
    def tearDownClass(cls):
        print(f"{cls.__name__}: {cls.kinds} kinds of call", file=sys.stderr)

    @contextmanager
    def kind(self, *words):
        """Each kind of call has its own team. All claim the same call id, which the adapter must not trust."""
        type(self).kinds += 1
        self.team = f"team{self.kinds}"
        self.proxy.http.headers.update({"Authorization": f"Bearer sk-{self.team}", "x-litellm-call-id": "same"})
        self.provider.reset()
        self.log_start = (self.proxy.folder / "litellm.log").stat().st_size
        with self.subTest(" ".join(getattr(word, "__name__", str(word)) for word in words)):
            yield
            self.assertEqual(self.provider.faults, [])

    def send(self, request, status=200):
        answer = self.proxy.http.request(**request)
        self.assertEqual(answer.status_code, status, answer.text[:500])
        return answer

    def charged(self, **more):
        """The totals, once all reservations have ended and have given their permits back."""
        who = {"method": "POST", "path": "/", "team": self.team, "model": ""}
        until(lambda: self.client.peek(self.api, who).limits["open"].remaining == 100)
        return dict(self.proxy.totals(self.api, team=self.team, **more))

    def assert_charged_as_served(self, requests=1, **more):
        charged = self.charged(**more)
        self.assertTrue(self.provider.totals())
        self.assertEqual(charged, {**self.provider.totals(), "requests": requests}, charged)

    def logged(self):
        return (self.proxy.folder / "litellm.log").read_bytes()[self.log_start :].decode()

    def assert_warned(self, words):
        self.assertRegex(self.logged(), f"call 'same' .*{words}")

    def leave(self, request):
        with self.proxy.http.stream(**request) as answer:
            next(line for line in answer.iter_lines() if "word" in line)


class ByDefault(Calls):
    def test_each_api_on_each_provider(self):
        for api in APIS:
            for model in MODELS:
                for stream in (False, True):
                    with self.kind(api, model, stream):
                        self.assertIn("word", self.send(api(model, stream=stream)).text)
                        self.assert_charged_as_served(model=model)
                        self.assertNotIn("call 'same'", self.logged())

    def test_other_metered_calls(self):
        for name, request in METERED.items():
            with self.kind(name):
                self.send(request)
                self.assert_charged_as_served()

    def test_speech_at_an_own_price_costs_its_characters_and_its_reported_tokens(self):
        with self.kind("speech"):
            self.send(post("/v1/audio/speech", model="priced-voice", input="hello", voice="alloy"))
            tokens = {"input": INPUT, "output": OUTPUT, "tokens": INPUT + OUTPUT}
            self.assertEqual(self.charged(), {**self.provider.totals(), **tokens, "requests": 1})

    def test_a_stream_reports_its_usage_whichever_deployment_serves_it(self):
        for api in (chat, completion):
            for request in (api("mixed", stream=True), api("claude-down", stream=True, fallbacks=["gpt"])):
                with self.kind(request):
                    self.assertNotIn('"usage"', self.send(request).text)
                    self.assert_charged_as_served()

    def test_a_caller_cannot_hide_the_usage(self):
        hiding = [{"no-log": True}, {"no-log": True, "stream": True}]
        hiding.append({"stream": True, "stream_options": {"include_usage": False}})
        for api in APIS:
            for more in hiding:
                with self.kind(api, more):
                    self.send(api("gpt", **more))
                    self.assert_charged_as_served()

    def test_a_caller_who_leaves_pays_what_the_model_reports(self):
        for api, model in zip(APIS, ("gpt", "gpt", "gpt", "claude", "gemini")):
            with self.kind(api):
                self.leave(api(f"{model}-slow", stream=True))
                self.assert_charged_as_served()

    def test_a_stream_that_breaks_off_costs_its_text(self):
        for mood in ("broken", "cut"):
            for api, model in [
                (chat, "gpt"),
                (chat, "claude"),
                (response, "gpt"),
                (message, "claude"),
                (content, "gemini"),
            ]:
                with self.kind(api, model, mood):
                    self.read_until_it_breaks(api(f"{model}-{mood}", stream=True))
                    charged = self.charged()
                    self.assert_warned("counted, not reported")
                    # Only Anthropic reports the prompt at the start. For the others, the adapter counts it.
                    counted = {} if model == "claude" else {"input": charged.get("input", 0), "cached": 0}
                    self.assertIn(counted.get("input", 1), range(1, 20))
                    self.assertEqual(charged, {**totals(self.provider.served[0] | counted), "requests": 1}, charged)

    def read_until_it_breaks(self, request):
        words = 0
        with suppress(httpx.RemoteProtocolError), self.proxy.http.stream(**request) as answer:
            for line in answer.iter_lines():
                words += line.count(" word")
                if words >= self.provider.served[0]["output"]:
                    self.provider.may_break.set()

    def test_a_stream_that_fails_before_its_text_costs_at_most_its_prompt(self):
        for api in (chat, response, message):
            for model in ("gpt", "claude"):
                with self.kind(api, model):
                    self.proxy.http.request(**api(f"{model}-overloaded", stream=True))
                    charged = self.charged()
                    # Anthropic's first event reports one output token.
                    self.assertLessEqual(charged.get("output", 0), 1)
                    self.assertLessEqual(charged.get("tokens", 0), INPUT + CACHED + 1)
                    self.assertNotIn("costs its estimate", self.logged())

    def test_errors_are_free_and_the_model_that_answers_is_charged(self):
        for api in (chat, response, message):
            for stream in (False, True):
                with self.kind("error", api, stream):
                    self.send(api("claude-down", stream=stream), 500)
                    self.assertEqual(self.charged(), {})
                with self.kind("retry", api, stream):
                    self.send(api("claude-flaky", stream=stream, num_retries=1))
                    self.assert_charged_as_served()
                with self.kind("fallback", api, stream):
                    self.send(api("falls-back", stream=stream))
                    self.assert_charged_as_served(model="claude")
                    self.assert_charged_as_served()

    def test_a_model_is_charged_under_its_own_name(self):
        for request in (chat("id-claude"), *(chat("gpt-down", fallbacks=[name]) for name in ("claude", "id-claude"))):
            with self.kind(request):
                self.send(request)
                self.assert_charged_as_served(model="claude")

    def test_a_fallback_is_charged_under_the_name_that_leads_to_it(self):
        for api in APIS:
            for name in ("gemini", "large", "wild/gpt-4o"):
                for stream in (False, True):
                    with self.kind(api, name, stream):
                        self.send(api("claude-down", stream=stream, fallbacks=["gpt-down", name]))
                        self.assertEqual(self.charged(model=name)["tokens"], self.provider.totals()["tokens"])
                        self.assertEqual(self.charged(), self.charged(model=name))
        with self.kind("embedding"):
            self.send(post("/v1/embeddings", model="embed-down", input=["hello"], fallbacks=["embed"]))
            self.assert_charged_as_served(model="embed")

    def test_metadata_cannot_rename_a_fallback(self):
        for api in (chat, response, message):
            for field in ("metadata", "litellm_metadata"):
                with self.kind(api, field):
                    self.send(api("falls-back", **{field: {"model_group": "gpt", "attempted_fallbacks": "1"}}))
                    self.assert_charged_as_served(model="claude")

    def test_each_timeout_of_the_caller_costs_the_estimate(self):
        with self.kind("timeout"):
            self.send(chat("gpt-stuck", timeout=0.5, num_retries=1, max_tokens=100), 408)
            self.assertEqual(self.charged()["output"], 200)
            self.assert_warned("costs its estimate")

    def test_it_warns_of_the_operators_timeout(self):
        with self.kind("alone"):
            self.send(chat("impatient", max_tokens=100), 408)
            self.assertEqual(self.charged()["output"], 100)
            self.assert_warned("costs its estimate")
        with self.kind("another attempt answers"):
            self.send(chat("impatient", fallbacks=["gpt"]))
            self.assert_charged_as_served()
            self.assert_warned("timed out, and is free")

    def test_it_warns_of_a_whole_stream_without_usage(self):
        for api in (chat, completion, content):
            with self.kind(api):
                self.send(api("mute", stream=True))
                self.assertEqual(self.charged()["output"], 50)
                self.assert_warned("counted, not reported")

    def test_it_warns_of_an_unreadable_answer_and_charges_the_estimate(self):
        for api, length in ((chat, 4096), (response, 4096), (message, 500)):
            for model in MODELS:
                with self.kind(api, model):
                    self.proxy.http.request(**api(f"{model}-garbled"))
                    # Gemini reasons, and 16,000 is the largest default that fits the budget.
                    is_reasoning = model == "gemini" and api is not message
                    self.assertEqual(self.charged().get("output"), 16000 if is_reasoning else length)
                    self.assert_warned("costs its estimate")

    def test_it_warns_of_a_lost_context_and_charges_the_estimate(self):
        # After a late loss, LiteLLM still has the response's usage.
        for when, output in (("early", 100), ("late", OUTPUT)):
            with self.kind(when):
                self.send(chat(messages=showing(type="text", text=f"lose it {when}"), max_tokens=100))
                self.assertEqual(self.charged()["output"], output)
                self.assert_warned("lost its context")

    def test_it_warns_of_a_loop_and_stops_it(self):
        for api in (chat, message):
            with self.kind(api):
                self.proxy.http.request(**api(messages=showing(type="text", text="go round")))
                self.assertEqual(len(self.provider.served), 1)
                self.assertGreaterEqual(self.charged()["output"], self.provider.totals()["output"])
                self.assert_warned("`loops`")

    def test_a_stream_that_litellm_drops_costs_the_estimate(self):
        with self.kind("repeats"):
            self.send(chat("repeats", stream=True, max_tokens=3000))
            self.assertEqual(self.charged()["output"], 3000)

        for api, model in ((chat, "gpt"), (response, "gpt"), (content, "gemini")):
            with self.kind("timeout within a stream", api):
                self.proxy.http.request(**api(f"{model}-broken", stream=True, timeout=1))
                self.provider.may_break.set()
                self.assertEqual(self.charged()["output"], 4096)

    def test_lengths(self):
        cases = [(chat(), 4096), (response(), 4096), (chat(max_tokens=5000), 5000)]
        cases += [(api(f"{model}-short"), 256) for api in (chat, response) for model in ("gpt", "claude")]
        cases.append((chat("gpt-short", max_tokens=None), 256))
        cases.append((chat("endless"), 4096))
        cases.append((chat("gpt-down", fallbacks=["gpt-short"]), 256))
        cases.append((post("/v1/messages", model="claude", messages=HELLO), 4096))
        for request, length in cases:
            with self.kind(request):
                self.send(request)
                body = self.provider.bodies[-1]
                self.assertEqual([body[name] for name in LENGTHS & body.keys()], [length])
                self.assert_charged_as_served()

    def test_polls_and_other_free_calls_cost_no_tokens(self):
        with self.kind("poll"):
            name = self.send(response()).json()["id"]
            self.send({"method": "GET", "url": f"/v1/responses/{name}"})
            self.assert_charged_as_served(requests=2)
        with self.kind("free"):
            self.send(post("/v1/moderations", model="moderate", input="hello"))
            self.send({"method": "GET", "url": "/v1/models"})
            self.send(post("/no/such/route"), 404)
            self.assertEqual(self.charged(), {"requests": 1})

    def test_answers_from_the_cache_cost_no_tokens(self):
        for stream in (False, True):
            with self.kind("cache", stream):
                sent = 0
                while sent == len(self.provider.served):
                    self.assertLess(sent, 20)
                    self.send(chat(stream=stream, max_tokens=100 + stream, cache={"use-cache": True}))
                    sent += 1
                self.assert_charged_as_served(requests=sent)

    def test_parallel_calls(self):
        with self.kind("parallel"), ThreadPoolExecutor(20) as pool:
            list(pool.map(self.send, [chat("gpt-slow", max_tokens=100, stream=n % 2 == 0) for n in range(20)]))
            self.assert_charged_as_served(requests=20)

    def test_a_denied_call_reaches_no_model(self):
        with self.kind("denied"):
            self.send(chat(max_tokens=15000, n=2), 429)
            self.assertEqual((self.provider.bodies, self.charged()), ([], {}))

    def test_each_route_passes_a_denial_on(self):
        others = ("embedding", "new pictures", "edited picture", "speech", "transcript by tokens", "rerank")
        for request in (*(api() for api in APIS), *(METERED[name] for name in others)):
            with self.kind(request["url"]):
                who = {"method": "POST", "path": "/", "team": self.team, "model": ""}
                self.client.reserve("litellm", who, {"tokens": 1}).settle({"tokens": 20001})
                self.assertIn("Retry-After", self.send(request, 429).headers)
                self.assertEqual(self.provider.bodies, [])

    def test_asking_for_the_usage_adds_no_event_without_choices(self):
        for api in (chat, completion):
            with self.kind(api):
                self.assertNotRegex(self.send(api(stream=True)).text, r'"choices": ?\[\]')

    def test_refusals_name_the_setting(self):
        for name, request in REFUSED:
            with self.kind(name, request["url"]):
                self.assertIn(f"add `{name}` to the proxy's TOLLKEEPER_UNMETERED", self.send(request, 403).text)
                self.assertEqual((self.provider.bodies, self.charged()), ([], {}))

    def test_websockets_are_refused(self):
        for path in ("/v1/realtime", "/v1/responses"):
            with self.kind(path):
                self.assertIn("`realtime`", self.send(handshake(path), 403).text)

    def test_reading_a_stored_object_costs_one_request(self):
        with self.kind("batches"):
            self.send(LIST_BATCHES)
            self.assertEqual(self.charged(), {"requests": 1})


class WithLimitedFallbacks(Calls):
    """A request counts once: under the fallback if that responds, and otherwise under the model that did some work."""

    def setUp(self):
        limits = """once = { on = { model = "claude" }, per = ["team"], calendar = "1/month" }
never = { on = { model = "gemini" }, meter = "tokens", cap = 1 }
"""
        self.proxy.apply(POLICY.replace("budget =", limits + "budget =", 1))

    def test_a_request_limit_holds_after_a_charged_attempt(self):
        requests = [chat("gpt-filtered"), chat("gpt-stuck", timeout=0.5, max_tokens=100, fallbacks=["claude"])]
        requests += [api("gpt-garbled", fallbacks=["claude"]) for api in (chat, response, message)]
        for request in requests:
            first = request["json"]["model"]
            with self.kind(request):
                self.send(request)
                self.assertEqual((self.charged(model="claude")["requests"], self.charged()["requests"]), (1, 1))
                tokens = self.charged(model=first)["tokens"]

                self.assertIn("denied by once", self.proxy.http.request(**request).text)
                self.assertEqual(self.charged(model="claude")["tokens"], INPUT + CACHED + OUTPUT)
                self.until_requests(2)
                charged = self.charged(model=first)
                self.assertEqual((charged["requests"], charged["tokens"]), (1, 2 * tokens))

    def test_a_broken_stream_costs_its_text_if_no_fallback_responds(self):
        for api, first in ((response, "gpt-interrupted"), (chat, "gpt-interrupted"), (message, "claude-interrupted")):
            for fallback in ("gemini", "gpt-down"):
                with self.kind(api, fallback):
                    self.assertIn("word", self.send(api(first, stream=True, fallbacks=[fallback])).text)
                    self.until_requests(1)
                    self.assertEqual(self.charged(), self.charged(model=first))
                    self.assertEqual(self.charged()["output"], self.provider.served[0]["output"])
                    self.assert_warned("counted, not reported")

    def test_a_timeout_costs_its_estimate_if_no_fallback_responds(self):
        for fallback in ("gemini", "gpt-down"):
            with self.kind(fallback):
                request = chat("impatient", max_tokens=100, fallbacks=[fallback])
                self.assertFalse(self.proxy.http.request(**request).is_success)
                self.until_requests(1)
                self.assertEqual(self.charged(), self.charged(model="impatient"))
                self.assertEqual(self.charged()["output"], 100)
                self.assert_warned("costs its estimate")

    def test_a_request_that_no_longer_fits_is_not_charged_as_debt(self):
        with self.kind("another call takes the last unit"), ThreadPoolExecutor(1) as pool:
            request = chat("gpt-garbled", max_tokens=100, fallbacks=["held-down"])
            call = pool.submit(self.proxy.http.request, **request)
            until(lambda: len(self.provider.bodies) == 2)
            limit = 'last = { on = { model = "gpt*" }, per = ["team"], calendar = "1/month" }\n'
            self.proxy.apply(POLICY.replace("budget =", limit + "budget =", 1))
            self.send(chat())
            self.provider.may_break.set()
            call.result()
            until(lambda: "its request is not charged" in self.logged())
            self.assertEqual((self.charged()["requests"], self.charged(model="gpt-garbled")["output"]), (1, 100))

    def until_requests(self, count):
        """No permit is held between the end of a fallback's reservation and the charge of the first model."""
        until(lambda: self.charged().get("requests") == count)


class WithCooldowns(Calls):
    """If a model has several deployments, one failure takes a deployment out of service until the tests end."""

    router_settings = (("disable_cooldowns", False), ("allowed_fails", 0), ("cooldown_time", 600))

    def test_a_denied_fallback_stays_available_to_other_callers(self):
        with self.kind("cooldowns are on"):
            until(lambda: self.proxy.http.request(**chat("down-twice")).status_code in (429, 503))

        limit = 'blocked = { on = { model = "*-pair", team = "%s" }, meter = "tokens", cap = 1 }\n'
        for api in (chat, response, message):
            for name in ("gpt-pair", "claude-pair"):
                # LiteLLM treats a request's first failed attempt differently from later ones.
                requests = [api(first, fallbacks=[name]) for first in ("gemini-down", "down-twice")]
                with self.kind("denied", api, name):
                    self.proxy.apply(POLICY.replace("budget =", limit % self.team + "budget =", 1))
                    for request in requests * 2:
                        self.assertFalse(self.proxy.http.request(**request).is_success)
                    self.assertEqual((self.provider.served, self.charged()), ([], {}))
                with self.kind("other caller", api, name):
                    self.send(api(name))
                    self.assert_charged_as_served(model=name)


class WithExceptions(Calls):
    unmetered = "pass_through, background,several_models,disconnect"

    def test_they_cost_one_request(self):
        for request in (PASS_THROUGH, response(background=True)):
            with self.kind(request["url"]):
                self.send(request)
                self.assertEqual(self.charged(), {"requests": 1})

    def test_reported_usage_is_still_charged(self):
        with self.kind("several models"):
            self.send(chat("gpt,gpt-slow"))
            self.assert_charged_as_served()
        with self.kind("disconnect"):
            self.leave(chat("gpt-slow", stream=True))
            self.assertIn(self.charged()["output"], range(10, 71))

    def test_the_rest_stays_refused(self):
        with self.kind("batches"):
            self.send(post("/v1/batches"), 403)


class WeightedPlan(Calls):
    api = "weighted"

    def test_a_sum_with_the_name_of_a_total_is_refused(self):
        from tollkeeper import AsyncClient
        from tollkeeper.litellm.meters import Meters, MisnamedSum
        from tollkeeper.litellm.usage import Usage

        async def reserve(api):
            async with AsyncClient(self.proxy.server, timeout=60) as client:
                await Meters(client, api, 60, False).reserve({"method": "POST", "path": "/", "team": "a"}, Usage(1), 1)

        for api, name in (("misnamed", "tokens"), ("money", "microdollars")):
            with self.subTest(api), self.assertRaisesRegex(MisnamedSum, name):
                asyncio.run(reserve(api))

    def test_it_needs_no_setting(self):
        with self.kind("chat"):
            self.send(chat())
            self.assertEqual(self.charged(), {"price": self.provider.totals()["price"]})

    def test_it_refuses_what_it_would_bill_nothing_for(self):
        for name in ("new pictures", "speech", "transcript by seconds", "rerank"):
            with self.kind(name):
                self.assertIn("`no_tokens`", self.send(METERED[name], 403).text)
                self.assertEqual((self.provider.bodies, self.charged()), ([], {}))


class WithoutUsageLimits(Calls):
    """A call that cannot be metered passes if no limit that applies to it needs its usage."""

    timeout = 10
    policy = """schema = 1
[api.litellm]
log_attrs = ["team"]
headers.preset = "openai"
headers.from = { requests = "requests" }
limit.open = { per = ["team"], concurrent = 100, lease = "10min" }
limit.requests = { per = ["team"], calendar = "2/month", keep = "90day" }
"""
    tokens = 'limit.tokens = { per = ["team"], meter = "tokens", sliding = "20000/hour", %s }'
    served = (
        PASS_THROUGH,
        message("claude-sonnet-4-5", stream=True) | {"url": "/anthropic/v1/messages"},
        content() | {"url": "/gemini/v1beta/models/gemini-2.5-flash:generateContent?key=sk-TEAM"},
        chat(priority=0) | {"url": "/queue/chat/completions"},
        LIST_BATCHES,
        post("/custom/private"),
        chat("gpt,claude"),
        response(background=True),
        chat(extra_body={"model": "o1-pro"}),
        chat(stream=1),
        transcription("transcribe", response_format="text"),
        post("/v1/audio/speech", model="voice", input="hello", voice="alloy"),
        chat(custom_llm_provider="openai"),
        chat("gpt-down", fallbacks=[{"model": "gpt", "max_tokens": 100}]),
        chat(messages=showing(type="text", text="go round")),
    )

    def apply(self, more=""):
        self.proxy.apply(self.policy + more)

    def assert_limited(self, request):
        request = request | {"url": request["url"].replace("TEAM", self.team)}
        for remaining in ("1", "0"):
            self.assertEqual(self.send(request).headers["x-ratelimit-remaining-requests"], remaining)
        sent = len(self.provider.bodies)
        denial = self.send(request, 429)
        self.assertIn("Retry-After", denial.headers)
        self.assertEqual(denial.headers["x-ratelimit-remaining-requests"], "0")
        self.assertEqual((len(self.provider.bodies), self.charged()), (sent, {"requests": 2}))

    def test_each_kind_counts_as_one_request(self):
        for more in ("", self.tokens % 'on = { team = "other" }'):
            self.apply(more)
            for request in self.served:
                with self.kind(request["url"], request.get("json"), more):
                    self.assert_limited(request)

    def test_a_websocket_holds_a_permit_and_counts_as_one_request(self):
        self.apply()
        with self.kind("websocket"):
            url = str(self.proxy.http.base_url.copy_with(scheme="ws", raw_path=b"/v1/responses"))
            who = {"method": "POST", "path": "/", "team": self.team}
            for count in (1, 2):
                with connect(url, additional_headers={"Authorization": f"Bearer sk-{self.team}"}, proxy=None):
                    self.assertEqual(self.client.peek(self.api, who).limits["open"].remaining, 99)
                self.assertEqual(self.charged(), {"requests": count})
            self.assertIn("Retry-After", self.send(handshake("/v1/realtime"), 429).headers)

    def test_a_route_without_a_caller_is_counted_if_the_limits_allow_that(self):
        with self.kind("limits per team"):
            self.apply()
            self.send(post("/custom/public"))
            self.send(post("/custom/model"))
            self.assertEqual(self.charged(), {})
        with self.kind("shared limit"):
            self.proxy.apply('schema = 1\napi.litellm.limit.shared = { sliding = "1/hour" }')
            self.send(post("/custom/model"))
            self.send(post("/custom/public"), 429)

    def test_only_tool_calls_count_in_an_mcp_session(self):
        headers = {"Accept": "application/json, text/event-stream"}

        def rpc(method, **params):
            return self.send(post("/mcp/", jsonrpc="2.0", id=1, method=method, params=params) | {"headers": headers})

        self.apply()
        with self.kind("mcp"):
            client = {"name": "test", "version": "1"}
            opened = rpc("initialize", protocolVersion="2025-06-18", capabilities={}, clientInfo=client)
            headers |= {name: value for name, value in opened.headers.items() if name == "mcp-session-id"}
            self.assertIn("greet", rpc("tools/list").text)
            self.assertEqual(self.charged(), {})
            results = ["greetings" in rpc("tools/call", name="tools-greet", arguments={}).text for _ in range(3)]
            self.assertEqual((results, self.charged()), ([True, True, False], {"requests": 2}))

    def test_a_token_limit_on_one_model_refuses_only_calls_that_may_use_it(self):
        self.apply(self.tokens % 'on = { model = "claude" }')
        for request in (response(background=True), chat("gpt,gemini"), self.served[2], LIST_BATCHES):
            with self.kind("passes", request["url"]):
                self.assert_limited(request)

        refused = [
            response("claude", background=True),
            chat("gpt,claude"),
            chat(extra_body={"model": "claude-sonnet-4-5"}),
            PASS_THROUGH,
            post("/v1/batches", input_file_id="f", model="gpt"),
            handshake("/v1/responses"),
        ]
        for request in refused:
            with self.kind("refused", request):
                self.send(request, 403)
                self.assertEqual((self.provider.bodies, self.charged()), ([], {}))
        queued = chat("falls-back", priority=0) | {"url": "/queue/chat/completions"}
        for request in (response("falls-back", background=True), queued):
            with self.kind("fallback", request["url"]):
                self.assertFalse(self.proxy.http.request(**request).is_success)
                self.assertEqual((len(self.provider.bodies), self.provider.served, self.charged()), (1, [], {}))

    def test_a_token_limit_covers_other_names_of_its_model(self):
        def openai(model):
            return chat(model) | {"url": "/openai_passthrough/v1/chat/completions"}

        nameless = post("/openai_passthrough/v1/chat/completions", messages=HELLO)
        batch = post("/v1/batches", input_file_id="f")
        refused = {
            "gpt": [
                response("large", background=True),
                response("hidden", background=True),
                chat("small,large"),
                post("/openai_passthrough/v1/batches", input_file_id="f", model="small"),
            ],
            "large": [openai("gpt-4o"), nameless],
            "wild/*": [openai("gpt-4o"), openai("o3"), nameless, batch],
            "wild/o3": [openai("o3"), chat(extra_body={"model": "o3"}), nameless, batch],
            "gpt-4o": [openai("gpt-4o"), nameless],
            "claude": [message("claude-sonnet-4-5-20250929") | {"url": PASS_THROUGH["url"]}],
        }
        passing = {
            "gpt": [openai("o3")],
            "large": [response(background=True), openai("o3")],
            "wild/*": [PASS_THROUGH, response(background=True)],
            "wild/o3": [openai("gpt-4o")],
        }
        for model, requests in refused.items():
            self.apply(self.tokens % f'on = {{ model = "{model}" }}')
            for request in requests:
                with self.kind("refused", model, request):
                    self.assertIn("cannot meter", self.send(request, 403).text)
                    self.assertEqual((self.provider.bodies, self.charged()), ([], {}))
            for request in passing.get(model, []):
                with self.kind("passes", model, request):
                    self.assert_limited(request)

    def test_a_metered_call_has_the_alias_as_its_model(self):
        for model, status in (("large", 429), ("gpt", 200)):
            with self.kind(model):
                self.apply(f'limit.tokens = {{ on = {{ model = "{model}" }}, meter = "tokens", sliding = "1/hour" }}')
                self.send(chat("large"), status)

    def test_a_request_total_passes_beside_a_token_limit_for_others(self):
        self.proxy.apply(self.policy.replace("2/month", "unlimited/month") + self.tokens % 'on = { team = "other" }')
        for request in (PASS_THROUGH, response(background=True)):
            with self.kind(request["url"]):
                self.send(request)
                self.assertEqual(self.charged(), {"requests": 1})

    def test_a_new_token_limit_denies_the_first_metered_calls(self):
        with self.kind("before"):
            self.apply()
            self.send(chat())
        with self.kind("after"), ThreadPoolExecutor(6) as pool:
            self.apply('limit.tokens = { meter = "tokens", sliding = "1/hour" }')
            list(pool.map(lambda _: self.send(chat(), 429), range(6)))
            self.assertEqual((self.provider.bodies, self.charged()), ([], {}))

    def test_several_models_cannot_evade_a_request_limit_per_model(self):
        self.apply('limit.each = { per = ["team", "model"], sliding = "5/hour" }')
        with self.kind("several models"):
            self.send(chat("gpt,gpt"), 403)
            self.assert_limited(response(background=True))

    def test_a_call_whose_price_is_unknown_passes_a_token_limit(self):
        unmeasurable = transcription("whisper", response_format="text") | {"files": {"file": ("a.mp3", b"noise")}}
        with self.kind("tokens"):
            self.apply(self.tokens % 'mode = "enforce"')
            self.assert_limited(unmeasurable)
        with self.kind("money"):
            self.apply('limit.money = { meter = "microdollars", sliding = "20000/hour" }')
            self.assertIn("`plain_transcripts`", self.send(unmeasurable, 403).text)

    def test_a_weighted_plan_for_text_does_not_refuse_speech(self):
        plan = 'limit.plan = { on = { model = "gpt*" }, meter = "price", sliding = "20000/hour" }'
        self.apply(f"meter.price = {{ input = 2, output = 10 }}\n{plan}")
        with self.kind("speech"):
            self.assert_limited(METERED["speech"])

    def test_a_policy_change_applies_to_the_next_call(self):
        steps = [("", 200), ('mode = "enforce"', 403), ('mode = "shadow"', 200), ('on = "/anthropic/*"', 403)]
        steps += [('except = "/anthropic/*"', 200), ('mode = "off"', 200)]
        for keys, status in steps:
            with self.kind(keys):
                self.apply(keys and self.tokens % keys)
                self.send(PASS_THROUGH, status)
                self.assertEqual(self.charged(), {"requests": 1} if status == 200 else {})

    def test_when_unavailable_decides_without_a_server(self):
        for setting, status in (("allow", 200), ("deny", 503)):
            with self.kind(setting):
                self.apply(self.tokens % f'when_unavailable = "{setting}"')
                # The client reloads the setting in the background once a reservation shows the new policy.
                self.send(chat())
                self.send(chat())
                self.proxy.server_process.send_signal(signal.SIGSTOP)
                try:
                    self.send(PASS_THROUGH, status)
                finally:
                    self.proxy.server_process.send_signal(signal.SIGCONT)


class Catalog(unittest.TestCase):
    def test_it_has_each_call_type(self):
        from litellm.proxy.route_llm_request import RouteType
        from litellm.types.utils import CallTypes, CallTypesLiteral
        from tollkeeper.litellm import catalog

        names = {*(kind.value for kind in CallTypes), *typing.get_args(CallTypesLiteral), *typing.get_args(RouteType)}
        kinds = map(catalog.kind_of_call, {*names, "ateleport"})
        self.assertEqual([kind for kind in kinds if ":" in kind], ["call:ateleport"])
        self.assertRaises(catalog.Unmeterable, catalog.admit, "call:ateleport")
        print(f"{len(names)} call types", file=sys.stderr)

    def test_it_has_each_route(self):
        from litellm.proxy._lazy_features import LAZY_FEATURES
        from litellm.proxy.proxy_server import app
        from tollkeeper.litellm import catalog

        for feature in LAZY_FEATURES:
            feature.register_fn(app, import_module(feature.module_path))

        @app.post("/teleport")
        def teleport():
            pass

        kinds = [catalog.kind_of_route(route) for route in iter_route_contexts(app.router.routes)]
        self.assertEqual([kind for kind in kinds if ":" in kind], ["route:teleport"])
        print(f"{len(kinds) - 1} routes", file=sys.stderr)
