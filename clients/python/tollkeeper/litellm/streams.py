"""Parsing of the events streamed to a caller, so that a stream that reports no usage can be charged for its text."""

import contextlib
import json

# Longer lines contain media, and are skipped.
LINE_BYTES_MAX = 1 << 20
# Larger than any model's maximum output.
TEXT_CHARACTERS_MAX = 1 << 23
TEXT_FIELDS = ("delta", "text", "content", "reasoning_content", "thinking", "arguments", "partial_json", "refusal")


class Transcript:
    """The generated text of a streamed response, kept for counting tokens if the provider reports no usage."""

    def __init__(self) -> None:
        self._pieces: list[str] = []
        self._characters = 0
        self._line = b""

    def feed(self, chunk: bytes) -> None:
        """Collect the text from the next chunk of the stream. A chunk may end in the middle of a line."""
        *lines, rest = (self._line + chunk).split(b"\n")
        self._line = rest if len(rest) <= LINE_BYTES_MAX else b""

        for line in lines:
            # Comments, event names and `[DONE]` are not JSON.
            with contextlib.suppress(ValueError):
                event = json.loads(line.removeprefix(b"data:")) if b"{" in line else None
                # Events of other types repeat the text of the deltas.
                if isinstance(event, dict) and str(event.get("type", "delta")).endswith("delta"):
                    self._collect("", event)

    def text(self) -> str:
        """Return the text collected so far."""
        return "".join(self._pieces)

    def _collect(self, name: str, value: object) -> None:
        if isinstance(value, dict):
            for inner, item in value.items():
                if inner not in ("thinking_blocks", "provider_specific_fields"):
                    self._collect(inner, item)
        elif isinstance(value, list):
            for item in value:
                self._collect(name, item)
        elif isinstance(value, str) and name in TEXT_FIELDS and self._characters < TEXT_CHARACTERS_MAX:
            self._pieces.append(value)
            self._characters += len(value)
