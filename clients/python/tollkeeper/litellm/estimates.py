"""Cost estimates for calls, and a default cap on output length for calls that have none."""

import os
import re
from dataclasses import dataclass

import litellm
from litellm import constants
from litellm.proxy import proxy_server

from . import reasoning
from .usage import Data, Usage, member

DEFAULT_MAX_TOKENS = int(os.environ.get("TOLLKEEPER_MAX_TOKENS", "4096"))
# The default for a model that reasons without a budget. An explicit setting applies to all models.
REASONING_MAX_TOKENS = DEFAULT_MAX_TOKENS if "TOLLKEEPER_MAX_TOKENS" in os.environ else 32_000
# The token estimate for an image, audio clip or file. The encoded size is a poor predictor of the token count.
MEDIA_TOKENS = 1000
# The factor by which a model's tokenizer may exceed the adapter's token count.
TOKENIZER_MARGIN = 1.5
RESPONSE_TOKENS_MIN = 16

# The call types that generate text, each with the field that caps the output length.
LENGTH_FIELDS = {
    "acompletion": "max_completion_tokens",
    "atext_completion": "max_tokens",
    "anthropic_messages": "max_tokens",
    "aresponses": "max_output_tokens",
}
TEXT_CALLS = (*LENGTH_FIELDS, "agenerate_content", "agenerate_content_stream", "acompact_responses")
# The fields other than `messages` that contribute to the prompt.
PROMPT_FIELDS = ("prompt", "input", "system", "instructions", "tools", "contents", "query", "documents")
MEDIA_FIELDS = ("image_url", "video_url", "input_audio", "file_data", "inlineData", "inline_data")
OPAQUE_FIELDS = ("encrypted_content", "signature", "thoughtSignature")
# Anthropic's undated model names are aliases for snapshots such as `claude-sonnet-4-5-20250929`.
SNAPSHOT_SUFFIX = re.compile(r"[-@]\d{8}$")


@dataclass
class Deployment:
    """The request parameters and model information, including prices, of one LiteLLM deployment."""

    params: Data
    info: Data

    @classmethod
    def of(cls, params: Data, model_info: Data | None) -> Deployment:
        """Build a deployment. Prices in `params` override `model_info`, which overrides LiteLLM's price list."""
        own = {name: value for name, value in (model_info or {}).items() if value is not None}
        prices = {name: value for name, value in params.items() if "_cost_" in name and value is not None}
        # Avoid `get_model_info`, which makes network requests for some providers.
        name = str(own.get("base_model") or params.get("model"))
        listed = litellm.model_cost.get(name.partition("/")[2], {})
        exact = {key: value for key, value in litellm.model_cost.get(name, {}).items() if value is not None}
        # Some providers treat a negative length as unlimited.
        params = {field: value for field, value in params.items() if not is_negative_length(field, value)}
        return cls(params, listed | exact | own | prices)

    def priced(self, prompt: int, answer: int) -> Usage:
        """Return the usage for the given prompt and output tokens at this deployment's prices."""
        dollars = prompt * float(self.info.get("input_cost_per_token") or 0)
        dollars += answer * float(self.info.get("output_cost_per_token") or 0)
        return Usage(prompt, answer, 0, dollars)


def deployments(model: str, team: str | None = None) -> list[Deployment]:
    """Return the deployments that can serve `model`, or a default deployment if the router has none."""
    router = proxy_server.llm_router
    listed = router.get_model_list(model, team) if router else []
    found = [Deployment.of(entry["litellm_params"], entry.get("model_info")) for entry in listed or []]
    return found or [Deployment.of({"model": model}, None)]


def public_name(model: str) -> str:
    """Return the public model name for `model`, which may also be a deployment's model or id.

    Naming a deployment directly must not let a caller bypass the model's limits and weights.
    """
    router = proxy_server.llm_router
    if router and model not in router.model_names:
        for entry in router.model_list:
            if model in (entry["litellm_params"]["model"], member(entry.get("model_info"), "id")):
                return str(entry["model_name"])
    return model


def model_names() -> frozenset[str]:
    """Return every model name in the config: model groups, their aliases and the providers' model names."""
    names = {name for group, _, real in _routes() for name in (group, real)}
    return frozenset(names | _group_aliases().keys())


def has_wildcard_routes() -> bool:
    """Return whether any model group's name contains a wildcard."""
    return any("*" in group for group, _, _ in _routes())


def routed_names(model: str) -> frozenset[str]:
    """Return the model's public name and, for an alias, the names that LiteLLM resolves the alias to."""
    targets = _group_aliases()
    names = {public_name(model)}
    while model in targets:
        model = targets.pop(model)
        names.add(public_name(model))
    return frozenset(names)


def aliases(model: str) -> frozenset[str]:
    """Return `routed_names(model)`, plus the public names of the deployments whose provider model is `model`."""
    undated = SNAPSHOT_SUFFIX.sub("", model)
    groups = {group for group, _, real in _routes() if SNAPSHOT_SUFFIX.sub("", real) == undated}
    return routed_names(model) | _with_group_aliases(groups)


def wildcard_names(model: str, route_provider: str = "") -> frozenset[str]:
    """Return the names under which wildcard routes serve a provider's model, such as `wild/o3` for `o3`."""
    names = set()
    for group, provider, real in _routes():
        match = "*" in real and re.fullmatch(re.escape(real).replace(r"\*", "(.*)"), model)
        if match and (not provider or _may_serve(provider, model, route_provider)):
            name = group
            for segment in match.groups():
                name = name.replace("*", segment, 1)
            names.add(name)
    return _with_group_aliases(names)


def _may_serve(provider: str, model: str, route_provider: str) -> bool:
    if route_provider:
        return route_provider in provider
    listed = litellm.model_cost.get(model, {}).get("litellm_provider")
    if listed == provider or f"{provider}/{model}" in litellm.model_cost:
        return True
    # A model that is unknown to both LiteLLM and the config could belong to any provider.
    return not listed and model not in model_names()


def _routes() -> list[tuple[str, str, str]]:
    """Return each deployment's public name, provider (empty if unspecified) and provider model name."""
    router = proxy_server.llm_router
    routes = []
    for entry in router.model_list if router else []:
        provider, _, real = entry["litellm_params"]["model"].partition("/")
        routes.append((entry["model_name"], provider if real else "", real or provider))
    return routes


def _group_aliases() -> dict[str, str]:
    router = proxy_server.llm_router
    entries = litellm.model_alias_map | ((router.model_group_alias or {}) if router else {})
    return {alias: str(member(target, "model") or target) for alias, target in entries.items()}


def _with_group_aliases(groups: set[str]) -> frozenset[str]:
    return frozenset(groups | {alias for alias in _group_aliases() if groups & routed_names(alias)})


def candidates(model: str, data: Data, call_type: str, team: str | None) -> dict[int, Usage]:
    """Return the call's estimate for each usable default of reasoning models, starting with the largest default.

    Each default is half the previous one. There is only one entry if the call does not depend on that default.
    """
    prompt = prompt_tokens(model, data)
    serving = deployments(model, team)
    reasoning_tokens = REASONING_MAX_TOKENS
    found = {reasoning_tokens: _estimate(serving, data, call_type, prompt, reasoning_tokens)}
    while reasoning_tokens > DEFAULT_MAX_TOKENS:
        reasoning_tokens = max(reasoning_tokens // 2, DEFAULT_MAX_TOKENS)
        smaller = _estimate(serving, data, call_type, prompt, reasoning_tokens)
        if smaller not in found.values():
            found[reasoning_tokens] = smaller
    return found


def _estimate(serving: list[Deployment], data: Data, call_type: str, prompt: int, reasoning_tokens: int) -> Usage:
    each = []
    for deployment in serving:
        params = deployment.params | data
        answer = 0
        if call_type in TEXT_CALLS:
            answer = given_length(params, call_type) or default_length(params, deployment, call_type, reasoning_tokens)
            answer *= _answers(params)
        each.append(deployment.priced(prompt, answer))

    pictures = max(1, count(data, "n")) if call_type in ("image_generation", "aimage_edit") else 0
    per_picture = max(map(_picture_price, serving)) if pictures else 0
    dollars = max(usage.dollars for usage in each) + pictures * per_picture
    return Usage(prompt, max(usage.answer for usage in each), 0, dollars)


def drop_empty_lengths(data: Data) -> None:
    """Remove output length fields that are `null`, which would otherwise override the operator's setting."""
    for field in LENGTH_FIELDS.values():
        if field in data and data[field] is None:
            del data[field]


def require_length(data: Data, team: str | None, reasoning_tokens: int) -> bool:
    """Set `max_tokens` on an Anthropic messages call that has none. Return whether the value is the adapter's default.

    LiteLLM rejects a call without this field before choosing a deployment.
    """
    if "max_tokens" in data:
        return False

    lengths = []
    is_default = True
    for deployment in deployments(str(data.get("model")), team):
        params = deployment.params | data
        is_default &= bound(params, deployment, "anthropic_messages", 0, reasoning_tokens) > 0
        lengths.append(given_length(params, "anthropic_messages"))
    data["max_tokens"] = min(lengths)
    return is_default


def bound(
    params: Data, deployment: Deployment, call_type: str, prompt: int, reasoning_tokens: int = REASONING_MAX_TOKENS
) -> int:
    """Add a default cap on output length to an attempt's `params`, which include the deployment's parameters.

    Returns the cap if the cap is the adapter's default, and otherwise 0.
    """
    for name in LENGTH_FIELDS.values():
        if is_negative_length(name, params.get(name)):
            del params[name]

    field = LENGTH_FIELDS.get(call_type)
    if not field or given_length(params, call_type):
        return 0

    # The operator may have set the length in a field that this API does not read.
    others = [int(other) for name in LENGTH_FIELDS.values() if (other := params.pop(name, None))]
    length = min([default_length(params, deployment, call_type, reasoning_tokens), *others])

    # Providers reject a length that exceeds the context window. In that case the context window bounds the output.
    context = deployment.info.get("max_input_tokens")
    is_optional = call_type != "anthropic_messages" and not others
    if is_optional and context and prompt * TOKENIZER_MARGIN + length > int(context):
        return 0

    if call_type == "acompletion":
        supported = litellm.get_supported_openai_params(params["model"], params.get("custom_llm_provider")) or [field]
        field = next((name for name in (field, "max_tokens") if name in supported), None)
    if not field:
        return 0
    params[field] = max(length, RESPONSE_TOKENS_MIN) if call_type == "aresponses" else length
    return 0 if length in others else int(params[field])


def is_negative_length(field: str, value: object) -> bool:
    """Return whether `field` is an output length field and `value` is negative."""
    return field in LENGTH_FIELDS.values() and isinstance(value, int) and value < 0


def given_length(params: Data, call_type: str) -> int:
    """Return the maximum output tokens that `params` specifies, or 0 if there is no maximum."""
    if call_type not in LENGTH_FIELDS:
        config = params.get("config") or params.get("generationConfig")
        return count(config, "maxOutputTokens") if isinstance(config, dict) else 0

    # Chat calls also accept the older name `max_tokens`. Other calls read only their own field.
    names = [LENGTH_FIELDS[call_type], *(["max_tokens"] if call_type == "acompletion" else [])]
    places = [place for place in (params, params.get("extra_body")) if isinstance(place, dict)]
    return max(count(place, name) for place in places for name in names)


def default_length(params: Data, deployment: Deployment, call_type: str, reasoning_tokens: int) -> int:
    """Return the default maximum output tokens.

    Any thinking budget is added to the default, because Anthropic requires the maximum to exceed that budget. A
    model that reasons without a budget gets at least `reasoning_tokens`, in calls that the adapter caps.
    """
    budget = member(params.get("thinking"), "budget_tokens")
    effort = reasoning.requested_effort(params)
    model = str(deployment.params.get("model"))
    if not budget and effort and any(word in model for word in ("claude", "anthropic", "bedrock")):
        budget = getattr(constants, f"DEFAULT_REASONING_EFFORT_{effort.upper()}_THINKING_BUDGET", 0)
        budget = max(budget, constants.DEFAULT_REASONING_EFFORT_LOW_THINKING_BUDGET)

    length = DEFAULT_MAX_TOKENS + (max(budget, 0) if isinstance(budget, int) else 0)
    if call_type in LENGTH_FIELDS and reasoning.is_unbounded(params, model, deployment.info):
        context = deployment.info.get("max_input_tokens")
        if call_type == "anthropic_messages" and context:
            # This API requires a cap even if the context window is small, so the cap must leave room for the prompt.
            reasoning_tokens = min(reasoning_tokens, int(context) // 2)
        length = max(length, reasoning_tokens)
    return min(length, int(deployment.info.get("max_output_tokens") or length))


def prompt_tokens(model: str, data: Data) -> int:
    """Estimate the number of prompt tokens in a request body."""
    texts: list[str] = []
    tokens = _collect([data.get(field) for field in PROMPT_FIELDS], texts)

    messages = data.get("messages")
    if isinstance(messages, list) and all(map(_is_plain, messages)):
        tokens += int(litellm.token_counter(model, messages=messages))
    else:
        tokens += _collect(messages, texts)
    return tokens + text_tokens(model, "\n".join(texts))


def text_tokens(model: str, text: str) -> int:
    """Count the tokens in `text` with LiteLLM's tokenizer for `model`."""
    return int(litellm.token_counter(model, text=text)) if text else 0


def count(data: Data, field: str) -> int:
    """Return `field` as an integer, or 0 if the field is absent. Raise `ValueError` for an invalid value.

    Strings and whole floats are accepted, because forms send numbers as text and some JSON libraries send `100.0`.
    """
    value = str(data.get(field) or 0).removesuffix(".0")
    if not value.isdecimal():
        raise ValueError(f"`{field}` must be a whole number above 0")
    return int(value)


def _picture_price(deployment: Deployment) -> float:
    return float(deployment.info.get("output_cost_per_image") or deployment.info.get("input_cost_per_image") or 0)


def _answers(params: Data) -> int:
    prompts = params.get("prompt")
    is_batch = isinstance(prompts, list) and not all(isinstance(token, int) for token in prompts)
    return max(1, count(params, "n"), count(params, "best_of")) * (len(params["prompt"]) if is_batch else 1)


def _is_plain(message: object) -> bool:
    return isinstance(message, dict) and all(isinstance(value, str) for value in message.values())


def _collect(value: object, texts: list[str]) -> int:
    """Append the strings in `value` to `texts`, and return the token estimate for the rest (media and token ids)."""
    if isinstance(value, list):
        return sum(_collect(item, texts) for item in value)

    if isinstance(value, dict):
        if value.get("type") in ("base64", "image_generation_call") or value.keys() & MEDIA_FIELDS:
            return MEDIA_TOKENS
        return sum(1 + _collect(item, texts) for name, item in value.items() if name not in OPAQUE_FIELDS)

    if isinstance(value, str):
        if value.startswith("data:") and value.partition(",")[0].endswith(";base64"):
            return MEDIA_TOKENS
        texts.append(value)
    return int(isinstance(value, int))
