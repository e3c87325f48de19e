"""Limits LiteLLM's proxy with Tollkeeper. `README.md` says how to set it up.

Before a call, it reserves the most that the call can cost. Afterwards it settles at the real cost.
"""

import asyncio
import json
import logging
import math
import os
from contextvars import ContextVar
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import litellm
import tollkeeper
from litellm.integrations.custom_logger import CustomLogger
from litellm.proxy import proxy_server
from litellm.proxy._types import ProxyException, UserAPIKeyAuth

API = os.environ.get("TOLLKEEPER_API", "litellm")
DEFAULT_MAX_TOKENS = int(os.environ.get("TOLLKEEPER_MAX_TOKENS", 4096))
LEASE = float(os.environ.get("TOLLKEEPER_LEASE", 1800))
SENDS_PARTS = os.environ.get("TOLLKEEPER_TOKEN_PARTS") == "1"

# The calls that generate text, each with the field that limits the length of its answer.
LENGTH_FIELDS = {
    "acompletion": "max_completion_tokens",
    "atext_completion": "max_tokens",
    "anthropic_messages": "max_tokens",
    "aresponses": "max_output_tokens",
}
# The fields that a model reads besides `messages`.
PROMPT_FIELDS = ("prompt", "input", "system", "instructions", "tools")

Data = dict[str, Any]

log = logging.getLogger("tollkeeper")


@dataclass
class Call:
    id: str | None
    reservation: tollkeeper.AsyncReservation
    is_answered: bool = False


# Not a table by call id: clients can choose that id, so one could cancel another's reservation.
current: ContextVar[Call | None] = ContextVar("tollkeeper_call", default=None)


class Limiter(CustomLogger):
    def __init__(self) -> None:
        super().__init__()
        tls, token_file = os.environ.get("TOLLKEEPER_TLS"), os.environ.get("TOLLKEEPER_TOKEN_FILE")
        self._client = tollkeeper.AsyncClient(
            os.environ.get("TOLLKEEPER_SERVER", "127.0.0.1:7440"),
            timeout=float(os.environ.get("TOLLKEEPER_TIMEOUT", 5)),
            tls=tollkeeper.certificates(tls) if tls else None,
            token=Path(token_file).read_text("utf-8-sig").strip() if token_file else None,
        )

    async def async_pre_call_hook(
        self, user_api_key_dict: UserAPIKeyAuth, cache: object, data: Data, call_type: str
    ) -> Data:
        key = user_api_key_dict
        attributes = {
            "method": (data.get("proxy_server_request") or {}).get("method", "POST"),
            "path": key.request_route or "/",
            "key": key.api_key,
            "team": key.team_id,
            "org": key.org_id,
            "user": key.user_id,
            "model": str(data.get("model") or ""),
        }
        try:
            # Counting the tokens of a long prompt would hold up other calls.
            estimate = await asyncio.to_thread(bound_and_estimate, data, call_type)
            reservation = await self._client.reserve(API, attributes, estimate, lease=LEASE)
            current.set(Call(data.get("litellm_call_id"), reservation))
        except tollkeeper.Denied as denied:
            response = denied.answer.response
            raise ProxyException(str(denied), "rate_limit_error", None, response.status, response.headers) from None
        except ValueError as error:
            raise ProxyException(str(error), "invalid_request_error", None, 400) from None
        except tollkeeper.Error as error:
            log.error("cannot reserve: %s", error)
            if not (isinstance(error, tollkeeper.Unavailable) and error.allowed):
                raise ProxyException("the limits cannot be checked", "api_error", None, 503) from None
        return data

    async def async_post_call_success_deployment_hook(
        self, request_data: Data, response: object, call_type: object
    ) -> None:
        if call := call_of(request_data):
            call.is_answered = True

    async def async_log_success_event(
        self, kwargs: Data, response_obj: object, start_time: object, end_time: object
    ) -> None:
        """LiteLLM also calls this when a stream has ended, or its client has left."""
        if call := call_of(kwargs):
            used = kwargs.get("standard_logging_object")
            amounts = costs(used["total_tokens"], used["response_cost"]) if used else {}
            if used and SENDS_PARTS:
                usage = member(used.get("metadata"), "usage_object")
                cached = cached_tokens(usage) or cached_tokens(member(response_obj, "usage"))
                amounts |= token_parts(used["prompt_tokens"], used["completion_tokens"], cached)
            await end(call, amounts)

    async def async_post_call_failure_hook(
        self,
        request_data: Data,
        original_exception: Exception,
        user_api_key_dict: UserAPIKeyAuth,
        traceback_str: str | None = None,
    ) -> None:
        """Unlike `async_log_failure_event`, this comes only after all retries and fallbacks."""
        if not (call := call_of(request_data)):
            return
        used, dollars = request_data.get("combined_usage_object"), request_data.get("response_cost")
        if isinstance(used, litellm.Usage) and used.completion_tokens:
            parts = token_parts(used.prompt_tokens, used.completion_tokens, cached_tokens(used))
            await end(call, costs(used.total_tokens, dollars or 0) | parts)
        elif call.is_answered or dollars or isinstance(original_exception, litellm.Timeout):
            # The model may have done work, but its usage is unknown. So charge the estimate.
            await end(call, {})
        else:
            await end(call, None)

    async def async_post_call_response_headers_hook(
        self, data: Data, *_: object, **__: object
    ) -> dict[str, str] | None:
        call = call_of(data)
        return call.reservation.answer.response.headers if call else None


def call_of(data: Data) -> Call | None:
    """The call of this request. Calls that a guardrail makes within it have other ids."""
    call = current.get()
    return call if call and call.id == data.get("litellm_call_id") else None


async def end(call: Call, used: dict[str, int] | None) -> None:
    try:
        state = await (call.reservation.cancel() if used is None else call.reservation.settle(used))
        if used and state == tollkeeper.State.UNKNOWN:
            log.warning("call %r at %s was settled before, or the server has forgotten it", call.id, used)
    except tollkeeper.Unavailable as error:
        log.warning("cannot settle call %r at %s yet, so the client keeps trying: %s", call.id, used, error)
    except tollkeeper.Error as error:
        log.error("cannot settle call %r at %s, so its lease will end it: %s", call.id, used, error)


def bound_and_estimate(data: Data, call_type: str) -> dict[str, int]:
    """The most that a call can cost. If the call does not limit its answer's length, this adds a limit."""
    name, router = str(data.get("model") or ""), proxy_server.llm_router
    model = router and router.get_model_group_info(name, include_hidden=True)
    prompt, answer = prompt_tokens(name, data), 0
    if field := LENGTH_FIELDS.get(call_type):
        # Chat calls also accept the older name `max_tokens`. Other calls read only their own field.
        names = (field, "max_tokens") if call_type == "acompletion" else (field,)
        answer = max(count(data, name) for name in names)
        if not answer:
            longest = model and model.max_output_tokens or DEFAULT_MAX_TOKENS
            answer = data[field] = min(int(longest), DEFAULT_MAX_TOKENS)
        answer *= max(1, count(data, "n"), count(data, "best_of"))
    if not model:
        return costs(prompt + answer, 0) | token_parts(prompt, answer, 0)
    dollars = prompt * (model.input_cost_per_token or 0) + answer * (model.output_cost_per_token or 0)
    return costs(prompt + answer, dollars) | token_parts(prompt, answer, 0)


def prompt_tokens(model: str, data: Data) -> int:
    parts, tokens = [data[field] for field in PROMPT_FIELDS if data.get(field)], 0
    if messages := data.get("messages"):
        try:
            tokens = litellm.token_counter(model, messages=messages, use_default_image_token_count=True)
        except ValueError:
            # LiteLLM cannot count some kinds of content.
            parts.append(messages)
    texts = (json.dumps(part, ensure_ascii=False, default=str) for part in parts)
    return tokens + sum(litellm.token_counter(model, text=text) for text in texts)


def count(data: Data, field: str) -> int:
    value = data.get(field) or 0
    if not isinstance(value, int) or value < 0:
        raise ValueError(f"`{field}` must be a whole number above 0")
    return value


def costs(tokens: int, dollars: float) -> dict[str, int]:
    # Without the first rounding, the error of a float could cost a whole micro-dollar.
    return {"tokens": tokens, "microdollars": math.ceil(round(dollars * 1e6, 3))}


def token_parts(prompt: int, answer: int, cached: int) -> dict[str, int]:
    """Disjoint parts for a weighted sum. LiteLLM counts cached tokens within the prompt."""
    if not SENDS_PARTS:
        return {}
    cached = min(cached, prompt)
    return {"input": prompt - cached, "output": answer, "cached": cached}


def cached_tokens(usage: object) -> int:
    details = member(usage, "prompt_tokens_details") or member(usage, "input_tokens_details")
    cached = member(details, "cached_tokens")
    return max(cached, 0) if isinstance(cached, int) else 0


def member(value: object, name: str) -> object:
    return value.get(name) if isinstance(value, dict) else getattr(value, name, None)


limiter = Limiter()
