"""Model usage, and its conversion to meter amounts."""

import math
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Any

Data = dict[str, Any]

TOTALS = frozenset(("tokens", "microdollars"))
PARTS = frozenset(("input", "output", "cached", "cache_write"))
USAGE_METERS = TOTALS | PARTS


@dataclass(frozen=True)
class Usage:
    """The prompt tokens, output tokens (`answer`), cached tokens and cost in dollars of a call."""

    prompt: int = 0  # Includes cached tokens.
    answer: int = 0  # Includes reasoning tokens.
    cached: int = 0
    dollars: float = 0
    cache_write: int = 0  # The prompt tokens that were written to the provider's cache.

    def __add__(self, other: Usage) -> Usage:
        return Usage(
            self.prompt + other.prompt,
            self.answer + other.answer,
            self.cached + other.cached,
            self.dollars + other.dollars,
            self.cache_write + other.cache_write,
        )

    def parts(self) -> dict[str, int]:
        """Return the disjoint `input`, `output` and `cached` token counts, for use in a weighted sum."""
        cached = min(self.cached, self.prompt)
        return {"input": self.prompt - cached, "output": self.answer, "cached": cached}

    def amounts(self, meters: Collection[str]) -> dict[str, int]:
        """Return the amounts for the usage meters among `meters`.

        Cache writes count as `input`, unless `meters` includes `cache_write`.
        """
        amounts = costs(self.prompt + self.answer, self.dollars) | self.parts()
        if "cache_write" in meters:
            amounts["cache_write"] = min(self.cache_write, amounts["input"])
            amounts["input"] -= amounts["cache_write"]
        return {meter: amount for meter, amount in amounts.items() if meter in meters}


def of_response(response: object, dollars: float) -> Usage:
    """Extract the usage from a provider's response."""
    if gemini := member(response, "usageMetadata"):
        prompt = _number(gemini, "promptTokenCount") + _number(gemini, "toolUsePromptTokenCount")
        answer = max(_number(gemini, "totalTokenCount") - prompt, _number(gemini, "candidatesTokenCount"))
        return Usage(prompt, answer, _number(gemini, "cachedContentTokenCount"), dollars)

    if rerank := member(response, "meta"):
        billed = _number(member(rerank, "billed_units"), "total_tokens")
        if tokens := billed or _number(member(rerank, "tokens"), "input_tokens"):
            return Usage(tokens, dollars=dollars)

    return of_counts(member(response, "usage"), dollars)


def of_counts(counts: object, dollars: float) -> Usage:
    """Convert the `usage` object of an OpenAI or Anthropic response."""
    # Anthropic's totals omit steps such as compaction.
    steps = member(counts, "iterations")
    if steps and isinstance(steps, list) and not _number(counts, "total_tokens"):
        return sum((of_counts(step, 0) for step in steps), Usage(dollars=dollars))

    # Anthropic reports cached tokens separately from `input_tokens`, whereas OpenAI includes them.
    read = _number(counts, "cache_read_input_tokens")
    beside = 0 if _number(counts, "total_tokens") else read + _number(counts, "cache_creation_input_tokens")
    prompt = _number(counts, "prompt_tokens") or _number(counts, "input_tokens") + beside
    answer = _number(counts, "completion_tokens") or _number(counts, "output_tokens")

    # Some providers include reasoning tokens only in the total, and some embedding responses report only a total.
    total = max(_number(counts, "total_tokens"), prompt + answer)
    prompt = prompt or total - answer
    return Usage(prompt, total - prompt, cached_tokens(counts) or read, dollars, cache_write_tokens(counts))


def costs(tokens: int, dollars: float) -> dict[str, int]:
    """Return the `tokens` and `microdollars` amounts, rounding up."""
    # Round first, so that floating-point error cannot add a whole microdollar.
    return {"tokens": tokens, "microdollars": math.ceil(round(dollars * 1e6, 3))}


def cached_tokens(usage: object) -> int:
    """Return the number of cached prompt tokens in an OpenAI usage object, or 0."""
    details = member(usage, "prompt_tokens_details") or member(usage, "input_tokens_details")
    return _number(details, "cached_tokens")


def cache_write_tokens(usage: object) -> int:
    """Return the number of prompt tokens written to the cache, from an OpenAI or Anthropic usage object."""
    details = member(usage, "prompt_tokens_details") or member(usage, "input_tokens_details")
    in_details = _number(details, "cache_write_tokens") or _number(details, "cache_creation_tokens")
    return in_details or _number(usage, "cache_creation_input_tokens")


def member(value: object, name: str) -> object:
    """Return the key or attribute `name` of `value`, or None if there is none."""
    return value.get(name) if isinstance(value, Mapping) else getattr(value, name, None)


def _number(value: object, name: str) -> int:
    number = member(value, name)
    return max(int(number), 0) if isinstance(number, (int, float)) else 0
