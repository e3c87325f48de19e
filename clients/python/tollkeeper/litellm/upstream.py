"""Read-only observation of the providers' HTTP responses.

No LiteLLM hook reveals whether an error occurred after a 200 status, or whether a stream's usage was reported by the
provider.
"""

import importlib
import re
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass
from typing import Any

import httpx  # type: ignore[import-not-found, unused-ignore]

MARKS = re.compile(
    rb'"(message_start|message_delta)"'
    rb'|"(?:completion_tokens|output_tokens|outputTokens|candidatesTokenCount|thoughtsTokenCount|eval_count)":\s*[1-9]'
)
TRUNCATION = re.compile(
    rb'"(?:finish_reason|finishReason|stop_reason|stopReason|done_reason|reason)":\s*'
    rb'"(?:length|max_tokens|MAX_TOKENS|max_output_tokens)"'
)
EVENT = re.compile(rb"^data: ?\{", re.MULTILINE)
MARK_BYTES_MAX = 64


@dataclass
class Reply:
    """The observed state of a provider's response to one HTTP request."""

    is_accepted: bool = False
    is_stream: bool = False
    has_events: bool = False  # True if the body has server-sent events.
    has_usage: bool = False
    is_truncated: bool = False  # True if the output limit ended the response.

    _is_preliminary: bool = False
    _tail: bytes = b""

    def feed(self, chunk: bytes) -> None:
        """Scan the next chunk of the response body for a final output token count, and for the finish reason."""
        text = self._tail + chunk
        self._tail = text[-MARK_BYTES_MAX:]
        self.has_events = self.has_events or (self.is_stream and bool(EVENT.search(text)))
        self.is_truncated = self.is_truncated or bool(TRUNCATION.search(text))

        # Anthropic's first event also has a token count, but only `message_delta` has the final count.
        for mark in MARKS.finditer(text):
            if mark[1]:
                self._is_preliminary = mark[1] == b"message_start"
            else:
                self.has_usage = not self._is_preliminary


def watch(begin_reply: Callable[[], Reply | None]) -> None:
    """Patch `httpx.AsyncClient.send` to update the `Reply`, if any, that `begin_reply` returns for each POST."""
    send = httpx.AsyncClient.send

    async def watched_send(client: httpx.AsyncClient, request: httpx.Request, **options: Any) -> httpx.Response:
        reply = begin_reply() if request.method == "POST" else None
        response = await send(client, request, **options)
        if reply and response.is_success:
            reply.is_accepted = True
            reply.is_stream = bool(options.get("stream"))
            _read_along(response, reply)
        return response

    httpx.AsyncClient.send = watched_send  # type: ignore[method-assign, assignment, unused-ignore]
    _disable_native_transport()


def _disable_native_transport() -> None:
    """Make LiteLLM send Anthropic messages with `httpx`, because its HTTP client in Rust cannot be observed."""
    transport: Any = importlib.import_module("litellm.rust_bridge.host.http_transport")
    transport.sends_through_python = lambda *_, **__: True


def _read_along(response: Any, reply: Reply) -> None:
    if not reply.is_stream:
        reply.feed(response.content)
        return

    chunks = response.aiter_bytes

    async def watched_chunks(chunk_size: int | None = None) -> AsyncIterator[bytes]:
        async for chunk in chunks(chunk_size):
            reply.feed(chunk)
            yield chunk

    response.aiter_bytes = watched_chunks
