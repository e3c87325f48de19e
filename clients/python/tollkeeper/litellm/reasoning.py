"""Detection of calls in which a model reasons without a fixed budget.

Reasoning tokens count towards a call's output limit, so a limit that suits other models can end such a call before the
answer begins. LiteLLM's `supports_reasoning` is not sufficient: the flag is missing for many hosts of the same model,
and is set for models that reason only on request.
"""

import re

from .usage import Data, member

# These families accept a large output limit at any host.
OPENAI_FAMILIES = re.compile(r"gpt-?[5-9](?![0-9]|[-.0-9]*-(?:chat|search))|(?<![a-z0-9])o[1-9](?![a-z0-9])")
# These names are trusted only if the output limit is known, because a self-hosted model may have a small context.
OTHER_FAMILIES = re.compile(r"(?<![a-z0-9])r1(?![a-z0-9])|qwq|gpt-oss|thinking|(?<!non-)reason")
DISABLED = ("none", "disable", "disabled")


def requested_effort(params: Data) -> str:
    """Return the reasoning effort in a call's parameters, or an empty string."""
    effort = params.get("reasoning_effort") or params.get("reasoning")
    return str(member(effort, "effort") or effort or "").lower()


def is_unbounded(params: Data, model: str, info: Data) -> bool:
    """Return whether `model`, described by `info`, may reason without a budget in a call with `params`."""
    if info.get("thinking_always_on"):
        return True

    effort = requested_effort(params)
    thinking = member(params.get("thinking"), "type")
    if thinking in DISABLED or (effort in DISABLED and info.get("supports_none_reasoning_effort") is not False):
        return False
    is_requested = bool(effort or params.get("thinking"))

    name = str(info.get("base_model") or model).lower()
    if "claude" in name:
        # Older Claude models think only on request, and always within a budget.
        if not info.get("supports_legacy_thinking"):
            return bool(info.get("supports_adaptive_thinking")) or thinking == "adaptive"
        return is_requested and not member(params.get("thinking"), "budget_tokens")

    if info.get("default_reasoning_effort") == "none" and not is_requested:
        return False
    if info.get("supports_reasoning") is not None:
        return bool(info["supports_reasoning"])
    if OPENAI_FAMILIES.search(name):
        return True
    return is_requested or bool(info.get("max_output_tokens") and OTHER_FAMILIES.search(name))
