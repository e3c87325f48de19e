"""Detection of request fields that could hide usage, or select a service other than the one that LiteLLM prices."""

import re
from collections.abc import Iterator

import litellm
from litellm.integrations.websearch_interception.handler import WebSearchInterceptionLogger
from litellm.integrations.websearch_interception.tools import is_web_search_tool, is_web_search_tool_responses
from litellm.litellm_core_utils.audio_utils.utils import calculate_request_duration
from litellm.proxy import proxy_server
from litellm.types.utils import all_litellm_params

from .estimates import (
    TEXT_CALLS,
    Deployment,
    aliases,
    deployments,
    has_wildcard_routes,
    model_names,
    public_name,
    routed_names,
    wildcard_names,
)
from .probes import Obstacle
from .usage import Data, member

FALLBACKS = ("fallbacks", "context_window_fallbacks", "content_policy_fallbacks")

# LiteLLM also reads its own options from the request body. The options listed here do not affect metering.
HARMLESS = """api_key api_version headers request_timeout stream_timeout max_retries num_retries retry_policy
    allowed_openai_params fallbacks max_fallbacks caching cache ttl id metadata litellm_metadata tags litellm_call_id
    litellm_trace_id litellm_session_id no-log turn_off_message_logging guardrails prompt_id prompt_variables
    prompt_version prompt_environment prompt_label ensure_alternating_roles user_continue_message keepalive_seconds
    assistant_continue_message merge_reasoning_content_in_choices"""
UNLISTED = "additional_drop_params user_config router_settings_override deployment_id combined_usage_object"
OPTIONS = {*all_litellm_params, *UNLISTED.split()} - {*HARMLESS.split()}

# `extra_body` is sent to the provider unchanged, so it can override these fields after LiteLLM and the adapter have
# read them.
PRICED = """model models messages prompt input contents documents stream stream_options background n best_of size
    quality service_tier speed tools web_search_options max_tokens max_completion_tokens max_output_tokens"""
MEDIA = ("image_generation", "aimage_edit", "transcription", "aspeech")
# If this setting is present, LiteLLM makes an additional model call to compact a conversation.
SUMMARY_MODEL = "context_management_summary_model"

# Kinds that can redirect a call from the requested model to any other model.
REROUTING = (
    "fallback_options",
    "user_config",
    "router_settings_override",
    "deployment_id",
    "model_list",
    "model_alias_map",
    "context_window_fallback_dict",
)
# Kinds that can call any model in addition to the requested model.
NESTED_CALLS = ("advisor", "summaries", "silent_model")
# Kinds that use the model named in the request. Other kinds, such as batches, take the model from a stored object.
BOUND_TO_MODEL = ("pass_through", "realtime", "queue", "videos", "ocr", "decisions", "internal", "loops")
# Kinds that reach models only through LiteLLM's router. Other kinds can use provider models that are not in the config.
ROUTED = (*NESTED_CALLS, "mcp", "search", "realtime")
MONEY = frozenset(["microdollars"])
# The pass-through routes for Gemini, Vertex AI, Bedrock and Azure have the model name in the path.
MODEL_IN_PATH = re.compile(r"/(?:models?|deployments)/([^/]+?)(?::[A-Za-z]+)?(?:/|$)")
PROVIDER_IN_PATH = re.compile(r"/(openai|anthropic|gemini|vertex|bedrock|azure|cohere|mistral|vllm)[-_/]")
# On these pass-through routes, a stored object selects the model, regardless of the request body.
STORED_MODEL_PATH = re.compile(r"/(?:batches|threads)(?:/|$)")


def obstacles(sent: Data, data: Data, call_type: str) -> Iterator[str]:
    """Yield the kinds that prevent a call from being metered. `sent` is the part of `data` that the caller sent."""
    yield from (name for name, value in sent.items() if name in OPTIONS and value is not None)

    if call_type == "acompletion" and "," in str(data.get("model")):
        yield "several_models"
    if call_type not in MEDIA and data.get("background"):
        yield "background"
    if not _has_metered_stream(data, call_type):
        yield "stream"
    if call_type == "transcription" and not _reports_audio(data):
        yield "plain_transcripts"
    if call_type == "aspeech" and any(map(_hides_speech, _deployments(data))):
        yield "speech_by_length"
    if "compact" in str(data.get("context_management")) and proxy_server.general_settings.get(SUMMARY_MODEL):
        yield "summaries"

    extra = sent.get("extra_body")
    if extra and (not isinstance(extra, dict) or call_type in MEDIA or extra.keys() & PRICED.split()):
        yield "extra_body"
    if not all(_names_only_models(sent.get(name)) for name in FALLBACKS):
        yield "fallback_options"

    # For these tools, LiteLLM runs its own loop of model calls.
    tools = data.get("tools")
    for tool in tools if isinstance(tools, list) else []:
        if re.search("^litellm_proxy|/mcp/.", str(member(tool, "server_url"))):
            yield "mcp"
        if str(member(tool, "type")).startswith("advisor"):
            yield "advisor"
        if isinstance(tool, dict) and _is_intercepted(tool):
            yield "loops"


def call_obstacle(kind: str, data: Data, call_type: str) -> Obstacle:
    """Describe the meters and models that are hidden by `kind`, one of the values from `obstacles`."""
    extra = data.get("extra_body")
    if kind == "several_models":
        models = frozenset(name for part in str(data["model"]).split(",") for name in routed_names(part.strip()))
        return Obstacle(kind, other_models=models, replaces_model=True)
    if kind in REROUTING or (kind == "extra_body" and (not isinstance(extra, dict) or "models" in extra)):
        return _any_model_obstacle(kind, replaces_model=True)
    if kind == "extra_body" and (model := member(extra, "model")):
        return Obstacle(kind, other_models=aliases(str(model)) | wildcard_names(str(model)), replaces_model=True)
    if kind in NESTED_CALLS:
        return _any_model_obstacle(kind)

    is_price = "cost_per_" in kind or "token_cost" in kind
    is_media = kind in ("plain_transcripts", "speech_by_length", "stream", "extra_body")
    if is_price or (is_media and not has_tokens(data, call_type)):
        return Obstacle(kind, MONEY)
    return Obstacle(kind)


def route_obstacle(kind: str, model: str, path: str) -> Obstacle:
    """Describe an unmetered route. A call that is not bound to one model is assumed to use any model."""
    names = [name for name in (model, *MODEL_IN_PATH.findall(path)) if name]
    # On a Responses API WebSocket, each message names its own model.
    if not names or kind not in BOUND_TO_MODEL or (kind == "realtime" and path.endswith("/responses")):
        return _any_model_obstacle(kind)
    if kind == "pass_through" and STORED_MODEL_PATH.search(path):
        return _any_model_obstacle(kind)

    models = {alias for name in names for alias in aliases(name)}
    if kind == "pass_through":
        provider = PROVIDER_IN_PATH.match(path)
        models.update(*(wildcard_names(name, provider[1] if provider else "") for name in names))
    return Obstacle(kind, other_models=frozenset(models))


def _any_model_obstacle(kind: str, replaces_model: bool = False) -> Obstacle:
    any_model = kind not in ROUTED or has_wildcard_routes()
    return Obstacle(kind, other_models=model_names(), replaces_model=replaces_model, any_model=any_model)


def has_tokens(data: Data, call_type: str) -> bool:
    """Return whether the call is priced by token, rather than by image, character, second or search."""
    if call_type in (*TEXT_CALLS, "aembedding"):
        return True
    prices = [deployment.info for deployment in _deployments(data)]
    return all(price.get("input_cost_per_token") and not price.get("input_cost_per_character") for price in prices)


def _is_intercepted(tool: Data) -> bool:
    """Return whether LiteLLM intercepts `tool` to run a web search loop.

    Other loops that the operator configures are detected only when they call the model again.
    """
    intercepts = any(isinstance(callback, WebSearchInterceptionLogger) for callback in litellm.callbacks)
    return intercepts and bool(is_web_search_tool(tool) or is_web_search_tool_responses(tool))


def _has_metered_stream(data: Data, call_type: str) -> bool:
    stream = data.get("stream")
    if call_type in (*MEDIA, "aembedding", "rerank", "acompact_responses", "agenerate_content"):
        return stream in (None, False, "false")
    # LiteLLM is inconsistent about whether `1` and `"true"` request a stream.
    return stream is None or isinstance(stream, bool)


def _names_only_models(fallback: object) -> bool:
    """Return whether `fallback` contains only model names: `["b"]`, `[{"model": "b"}]` or `[{"a": ["b"]}]`.

    Any other field would override the same field of the call.
    """
    if isinstance(fallback, list):
        return all(map(_names_only_models, fallback))
    if isinstance(fallback, dict):
        return len(fallback) == 1 and all(
            (name == "model" or isinstance(value, list)) and name not in OPTIONS and _names_only_models(value)
            for name, value in fallback.items()
        )
    return fallback is None or isinstance(fallback, str)


def _deployments(data: Data) -> list[Deployment]:
    return deployments(public_name(str(data.get("model"))))


def _hides_speech(deployment: Deployment) -> bool:
    """Return whether speech is priced by an output amount that is not reported. Only Gemini reports the amount."""
    if deployment.info.get("input_cost_per_character") or "gemini" in str(deployment.params.get("model")):
        return False
    return any(price for name, price in deployment.info.items() if name.startswith("output_cost_per_"))


def _reports_audio(data: Data) -> bool:
    """Return whether the usage of a transcription can be determined.

    A plain-text transcript carries no usage. LiteLLM can then price only by duration, and only if it can read the audio
    file.
    """
    if data.get("response_format") not in ("text", "srt", "vtt"):
        return True
    if any(deployment.info.get("output_cost_per_token") for deployment in _deployments(data)):
        return False
    return bool(calculate_request_duration(data.get("file")))
