"""Stands in for OpenAI, Anthropic, Gemini and Cohere. It validates each request, and counts what it serves.

The first part of a path says how it behaves: well, down, flaky, filtered, slow, stuck, repeating, broken or cut.
A broken stream loses its connection, and a cut one ends too early without an error.
An overloaded stream sends an error before any text, and an interrupted one after some text.
A mute one lacks its usage, and a garbled answer is no JSON.
A thinking one reasons for THINKING tokens before it answers, and a caching one writes half of its input to its cache.
A held one answers only after `may_break` is set, and a held-down one fails then.
"""

import base64
import json
import os
import threading
import time
from collections import Counter
from contextlib import suppress
from email import message_from_bytes
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

# The answer has more tokens than its text, as with hidden reasoning. So counting the text gives a wrong sum.
INPUT, CACHED, OUTPUT = 80, 20, 70
THINKING, CACHE_WRITE = 6000, 40
PIECE, PIECES = " word" * 10, 5
TEXT = PIECE * PIECES
# Microdollars for a token, a picture, a character, a second and a search.
PRICES = {"input": 2, "cached": 1, "output": 10, "pictures": 40_000, "characters": 15, "seconds": 100, "searches": 2000}

# For each API, the fields that it needs, and those that it also takes.
FIELDS = {
    "chat/completions": (
        "model messages",
        "max_tokens max_completion_tokens stream stream_options n tools top_k metadata user reasoning_effort",
    ),
    "completions": ("model prompt", "max_tokens stream stream_options"),
    "responses": ("model input", "max_output_tokens stream background include store metadata reasoning"),
    "compact": ("model input", ""),
    "messages": ("model messages max_tokens", "stream thinking output_config metadata"),
    "enerateContent": ("contents", "model generationConfig tools toolConfig systemInstruction"),
    "embeddings": ("model input", "encoding_format"),
    "generations": ("model prompt", "n"),
    "edits": ("model prompt", "image image[] n"),
    "speech": ("model input voice", "stream_format"),
    "transcriptions": ("model file", "response_format"),
    "rerank": ("model query documents", "return_documents"),
    "moderations": ("input", "model"),
}
LENGTHS = {"max_tokens", "max_completion_tokens", "max_output_tokens"}


def validate(api, body):
    needed, optional = (set(names.split()) for names in FIELDS[api])
    assert needed <= body.keys() <= needed | optional, f"{api} got the fields {list(body)}"
    assert body.get("stream") or "stream_options" not in body, "options without a stream"

    lengths = [body[name] for name in LENGTHS & body.keys()]
    assert len(lengths) <= 1, "two lengths"
    for length in lengths:
        assert length > body.get("thinking", {}).get("budget_tokens", 0), "no room beyond the thinking"
        if body["model"] == "gpt-4":
            assert length + str(body["messages"]).count(" word") <= 8192, "the context is exceeded"


def chat(body, finish="stop"):
    is_chat = "messages" in body
    head = {"id": os.urandom(8).hex(), "created": 1, "model": body["model"]}
    head["object"] = "chat.completion" if is_chat else "text_completion"
    usage = {"prompt_tokens": INPUT + CACHED, "completion_tokens": OUTPUT, "total_tokens": INPUT + CACHED + OUTPUT}
    usage["prompt_tokens_details"] = {"cached_tokens": CACHED}

    def part(name, text, reason):
        content = {name: {"role": "assistant", "content": text}} if is_chat else {"text": text, "logprobs": None}
        return head | {"choices": [{"index": 0, "finish_reason": reason, **content}]}

    events = [part("delta", PIECE, None)] * PIECES + [part("delta", "", finish)]
    if body.get("stream_options", {}).get("include_usage"):
        events.append(head | {"choices": [], "usage": usage})
    return part("message", TEXT, finish) | {"usage": usage}, events


def responses(body):
    begun = {"id": "resp_" + os.urandom(8).hex(), "object": "response", "created_at": 1, "model": body["model"]}
    begun |= {"status": "queued", "output": [], "usage": None}
    usage = {"input_tokens": INPUT + CACHED, "output_tokens": OUTPUT, "total_tokens": INPUT + CACHED + OUTPUT}
    usage["input_tokens_details"] = {"cached_tokens": CACHED}
    content = [{"type": "output_text", "text": TEXT, "annotations": []}]
    message = {"type": "message", "id": "m", "status": "completed", "role": "assistant", "content": content}
    whole = begun | {"status": "completed", "output": [message], "usage": usage}
    delta = {"type": "response.output_text.delta", "item_id": "m", "output_index": 0, "content_index": 0}
    return begun if body.get("background") else whole, [
        {"type": "response.created", "response": begun},
        *[delta | {"delta": PIECE}] * PIECES,
        {"type": "response.completed", "response": whole},
    ]


def messages(body):
    usage = {"input_tokens": INPUT, "cache_read_input_tokens": CACHED, "output_tokens": OUTPUT}
    head = {"id": "msg_" + os.urandom(8).hex(), "type": "message", "role": "assistant", "model": body["model"]}
    return head | {"content": [{"type": "text", "text": TEXT}], "stop_reason": "end_turn", "usage": usage}, [
        {"type": "message_start", "message": head | {"content": [], "usage": usage | {"output_tokens": 1}}},
        {"type": "content_block_start", "index": 0, "content_block": {"type": "text", "text": ""}},
        *[{"type": "content_block_delta", "index": 0, "delta": {"type": "text_delta", "text": PIECE}}] * PIECES,
        {"type": "content_block_stop", "index": 0},
        {"type": "message_delta", "delta": {"stop_reason": "end_turn"}, "usage": {"output_tokens": OUTPUT}},
        {"type": "message_stop"},
    ]


def gemini(_):
    usage = {"promptTokenCount": INPUT + CACHED, "cachedContentTokenCount": CACHED, "thoughtsTokenCount": 20}
    usage |= {"candidatesTokenCount": OUTPUT - 20, "totalTokenCount": INPUT + CACHED + OUTPUT}

    def part(text, **more):
        return {"candidates": [{"content": {"role": "model", "parts": [{"text": text}]}, **more}]}

    last = part("", finishReason="STOP") | {"usageMetadata": usage}
    return last | part(TEXT, finishReason="STOP"), [part(PIECE)] * PIECES + [last]


WRITERS = {"chat/completions": chat, "completions": chat, "responses": responses, "compact": responses}
WRITERS |= {"messages": messages, "enerateContent": gemini}


def edited(value, changes):
    """A copy of a response, in which `changes` has edited each object."""
    if isinstance(value, (list, tuple)):
        return [edited(item, changes) for item in value]
    if not isinstance(value, dict):
        return value
    value = {name: edited(item, changes) for name, item in value.items()}
    return value | changes(value)


def truncation(fields):
    reasons = {"finish_reason": "length", "stop_reason": "max_tokens", "finishReason": "MAX_TOKENS"}
    if fields.get("object") == "response" and fields["status"] == "completed":
        return {"status": "incomplete", "incomplete_details": {"reason": "max_output_tokens"}}
    return {name: reason for name, reason in reasons.items() if fields.get(name)}


def cache_write(fields):
    if "cache_read_input_tokens" in fields:
        return {"input_tokens": INPUT - CACHE_WRITE, "cache_creation_input_tokens": CACHE_WRITE}
    return {"cache_write_tokens": CACHE_WRITE} if "cached_tokens" in fields else {}


def other(api, body):
    """The answer of an API that writes no text, and what that has served."""
    if api == "embeddings":
        data = [{"object": "embedding", "index": 0, "embedding": [0.5]}]
        usage = {"prompt_tokens": INPUT, "total_tokens": INPUT}
        return {"object": "list", "model": body["model"], "data": data, "usage": usage}, {"input": INPUT}
    if api in ("generations", "edits"):
        pictures = int(body.get("n", 1))
        return {"created": 1, "data": [{"b64_json": "AAAA"}] * pictures}, {"pictures": pictures}
    if api == "speech":
        return b"sound", {"characters": len(body["input"])}
    if api == "transcriptions" and body["model"] == b"whisper-1":
        return b"hi" if body.get("response_format") == b"text" else {"text": "hi", "duration": 2}, {"seconds": 2}
    if api == "transcriptions":
        usage = {"type": "tokens", "input_tokens": INPUT, "output_tokens": OUTPUT, "total_tokens": INPUT + OUTPUT}
        usage["input_token_details"] = {"text_tokens": INPUT, "audio_tokens": 0}
        return {"text": "hi", "usage": usage}, {"input": INPUT, "output": OUTPUT}
    if api == "rerank":
        results = [{"index": 0, "relevance_score": 1}]
        return {"id": "r", "results": results, "meta": {"billed_units": {"search_units": 1}}}, {"searches": 1}
    return {"id": "m", "model": "omni-moderation-latest", "results": []}, {}


def speech_events(sound):
    usage = {"input_tokens": INPUT, "output_tokens": OUTPUT, "total_tokens": INPUT + OUTPUT}
    return [
        {"type": "speech.audio.delta", "audio": base64.b64encode(sound).decode()},
        {"type": "speech.audio.done", "usage": usage},
    ]


def stream_error(api):
    error = {"type": "overloaded_error" if api == "messages" else "server_error", "message": "overloaded"}
    if api == "responses":
        return {"type": "error", "sequence_number": 9, "error": error | {"code": "server_error", "param": None}}
    return {"type": "error", "error": error} if api == "messages" else {"error": error}


def mcp(body):
    """Responds as an MCP server with one tool."""
    results = {
        "initialize": {
            "protocolVersion": "2025-06-18",
            "capabilities": {"tools": {}},
            "serverInfo": {"name": "tools", "version": "1"},
        },
        "tools/list": {"tools": [{"name": "greet", "inputSchema": {"type": "object"}}]},
        "tools/call": {"content": [{"type": "text", "text": "greetings"}]},
    }
    return {"jsonrpc": "2.0", "id": body["id"], "result": results.get(body["method"], {})}


class Provider(ThreadingHTTPServer):
    request_queue_size = 256

    def __init__(self):
        super().__init__(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.reset()

    def reset(self):
        self.bodies, self.faults, self.served = [], [], []
        self.may_break = threading.Event()

    def totals(self):
        return totals(sum(map(Counter, self.served), Counter()))


def totals(served):
    tokens = Counter({name: served.get(name, 0) for name in ("input", "cached", "output")})
    price = sum(PRICES[name] * amount for name, amount in tokens.items())
    money = sum(PRICES[name] * amount for name, amount in served.items())
    return tokens + Counter(tokens=tokens.total(), price=price, microdollars=money)


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def log_message(self, *_):
        pass

    def handle(self):
        # In some tests, the proxy drops a stream.
        with suppress(ConnectionError):
            super().handle()

    def do_GET(self):
        if self.path == "/mcp":
            return self.answer(b"", 405)
        if "batches" in self.path:
            return self.answer({"object": "list", "data": []})
        self.answer(responses({"model": "gpt-4o"})[0])

    def do_POST(self):
        body = self.body()
        if self.path == "/mcp":
            return self.answer(mcp(body)) if "id" in body else self.answer(b"", 202)
        self.server.bodies.append(body)
        mood = self.path.split("/")[1]
        try:
            api = next(api for api in FIELDS if self.path.partition("?")[0].endswith(api))
            validate(api, body)
        except (AssertionError, StopIteration, TypeError) as fault:
            self.server.faults.append(f"{self.path}: {fault!r}")
            return self.answer({"error": {"message": str(fault)}}, 400)

        if mood == "garbled":
            return self.answer(b"<html>")
        if mood in ("held", "held-down"):
            self.server.may_break.wait(300)
        if mood == "stuck":
            return self.rfile.read()
        if mood in ("down", "held-down") or (mood == "flaky" and len(self.server.bodies) == 1):
            return self.answer({"error": {"message": "out of order"}}, 500)
        if api not in WRITERS:
            whole, served = other(api, body)
            self.server.served.append(served)
            return self.stream(speech_events(whole), mood) if body.get("stream_format") == "sse" else self.answer(whole)

        whole, events = chat(body, "content_filter") if mood == "filtered" else WRITERS[api](body)
        served = {"input": INPUT, "cached": CACHED, "output": OUTPUT}
        length = body.get("generationConfig", {}).get("max_output_tokens")
        if mood == "thinking" and next((body[name] for name in LENGTHS & body.keys()), length or THINKING) < THINKING:
            whole, events = edited((whole, events), truncation)
        if mood == "caching":
            whole, events = edited((whole, events), cache_write)
        if mood == "mute":
            events = events[:-1]
        if mood == "repeating":
            events = events[:1] * 200 + events
        if mood in ("broken", "cut"):
            events = events[:4]
            served["output"] = str(events).count(" word")
        if mood in ("overloaded", "interrupted"):
            events = events[:4] if mood == "interrupted" else events[: int("word" not in str(events[0]))]
            served["output"] = str(events).count(" word")
            events.append(stream_error(api))
        self.server.served.append(served)
        return self.stream(events, mood) if body.get("stream") or ":stream" in self.path else self.answer(whole)

    def body(self):
        raw = self.rfile.read(int(self.headers["Content-Length"]))
        if raw.startswith(b"{"):
            return json.loads(raw)
        form = message_from_bytes(f"Content-Type: {self.headers['Content-Type']}\r\n\r\n".encode() + raw)
        parts = form.get_payload()
        return {part.get_param("name", header="Content-Disposition"): part.get_payload(decode=True) for part in parts}

    def answer(self, body, status=200):
        raw = body if isinstance(body, bytes) else json.dumps(body).encode()
        self.begin(status, "text/plain" if raw is body else "application/json", len(raw))
        self.wfile.write(raw)

    def stream(self, events, mood):
        names = [f"event: {event['type']}\n" if "type" in event else "" for event in events]
        lines = [f"{name}data: {json.dumps(event)}\n\n".encode() for name, event in zip(names, events)]
        self.begin(200, "text/event-stream", sum(map(len, lines)) + (mood == "broken"))
        for line in lines:
            self.wfile.write(line)
            time.sleep(0.1 if mood == "slow" else 0)
        if mood == "broken":
            # An HTTP client drops what it has not read yet when the connection fails.
            self.server.may_break.wait(60)

    def begin(self, status, kind, length):
        self.send_response(status)
        self.send_header("Content-Type", kind)
        self.send_header("Content-Length", length)
        self.send_header("Connection", "close")
        self.end_headers()
