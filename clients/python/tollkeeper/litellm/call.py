"""Usage accounting for one request: accumulate what the models served, and settle when the request ends.

LiteLLM makes a separate attempt for each retry and fallback. The usage of a non-streaming response is recorded when the
attempt returns. The usage of a stream arrives later, in LiteLLM's log of the call.
"""

import asyncio
import contextlib
import logging
from collections.abc import Collection
from contextvars import ContextVar
from dataclasses import dataclass, field, replace
from typing import Any

import litellm

import tollkeeper

from . import estimates, upstream, usage
from .meters import Meters, MisnamedSum, UnknownMeters
from .probes import Obstacle
from .streams import Transcript
from .usage import Data, Usage

# Timeouts, in seconds, for LiteLLM's log to arrive after a request ends.
LOG_WAIT_MAX = 30
FAILED_LOG_WAIT_MAX = 1

COUNTED = "has ended without the provider's usage, so its cost is counted, not reported"

log = logging.getLogger("tollkeeper")


@dataclass
class Call:
    """A reservation made for one model."""

    id: str | None
    reservation: tollkeeper.AsyncReservation
    is_answered: bool = False


@dataclass
class Attempt:
    """One attempt to call a provider, which may be nested in another attempt."""

    call_type: object
    outer: Attempt | None
    is_booked: bool = False


@dataclass
class Superseded:
    """A model that did some work before a fallback replaced it. The work is charged only if no fallback responds."""

    model: str
    # Excludes the usage that is charged in any case, such as that of a filtered response.
    used: Usage
    warning: str = ""


# The innermost attempt. An attempt that translates between APIs makes a nested attempt, and both report the same
# response.
_attempt: ContextVar[Attempt | None] = ContextVar("tollkeeper_attempt", default=None)


@dataclass
class Bill:
    """The reservation and accumulated usage of one proxy request, across retries and fallbacks."""

    meters: Meters
    id: str
    call_type: str
    attributes: dict[str, str | None]
    # False if the call is allowed even though its usage may remain unknown.
    expects_usage: bool
    call: Call | None = None
    estimate: Usage = field(default_factory=Usage)
    failure: Exception | None = None
    is_closed: bool = False
    # Rechecked for each fallback, because different limits may apply to the fallback model.
    obstacles: list[Obstacle] = field(default_factory=list)
    # False if the model is priced by image, character, second or search.
    has_tokens: bool = False
    # The default output limit for a reasoning model, reduced if the caller's limits could never hold it.
    reasoning_tokens: int = estimates.REASONING_MAX_TOKENS
    # True if the call's `max_tokens` is the adapter's default, which each attempt replaces with its own default.
    has_default_max_tokens: bool = False

    _default_length: int = 0
    _used: Usage = field(default_factory=Usage)
    _is_booked: bool = False
    _superseded: Superseded | None = None
    _is_pending: bool = False
    _timed_out: bool = False
    _caller_set_timeout: bool = False
    _deployment: estimates.Deployment = field(default_factory=lambda: estimates.Deployment({}, {}))
    _attempt_id: str | None = None
    _logging: Any = None
    _reply: upstream.Reply = field(default_factory=upstream.Reply)
    _logged: Usage | None = None
    _has_log: asyncio.Event = field(default_factory=asyncio.Event)

    async def reserve(self, model: str, estimate: Usage, model_obstacles: Collection[Obstacle] = ()) -> None:
        """Reserve `estimate` for the first model or a fallback, after settling the previous model's actual usage."""
        if self.call:
            # The request counts once, and under the model that responds.
            await self._settle(requests=0)

        self.estimate = estimate
        self.attributes["model"] = model
        names = estimates.routed_names(model) if self.obstacles else frozenset()
        obstacles = [replace(obstacle, other_models=obstacle.other_models | names) for obstacle in self.obstacles]
        obstacles += model_obstacles
        self.call = Call(self.id, await self.meters.reserve(dict(self.attributes), estimate, 1, obstacles))

    async def supersede(self, text: str) -> None:
        """Record what the current model has served before a fallback replaces it. `text` is the stream so far."""
        if not self.call:
            return

        model = self.attributes["model"] or ""
        superseded = Superseded(model, Usage()) if self.call.is_answered else None
        self._warn_if_stream_is_replaced()
        if self._is_pending and text:
            used = await asyncio.to_thread(self._counted, text)
            superseded = Superseded(model, used, COUNTED)
        elif self._timed_out and not superseded:
            superseded = Superseded(model, self.estimate, "has timed out, so it costs its estimate")

        self._superseded = self._superseded or superseded
        self._is_pending = self._timed_out = False

    def owns(self, params: Data) -> bool:
        """Return whether the LiteLLM call with `params` belongs to this request."""
        ids = (params.get("litellm_call_id"), usage.member(params.get("litellm_logging_obj"), "litellm_call_id"))
        if self.id in ids or (self._attempt_id and self._attempt_id in ids):
            return True

        # LiteLLM assigns a new call id when translating a Gemini API call to a chat completion.
        is_within_gemini = "generate_content" in self.call_type and _attempt.get() is not None
        return is_within_gemini and "messages" in params and "proxy_server_request" in params

    def begin_attempt(self, params: Data, call_type: object) -> None:
        """Record the start of an attempt, and cap the output length in `params`."""
        self._attempt_id = params.get("litellm_call_id")
        _attempt.set(Attempt(call_type, _attempt.get()))
        self._warn_if_stream_is_replaced()
        self._reply = upstream.Reply()
        self._is_pending = True
        self._logging = params.get("litellm_logging_obj")
        self._caller_set_timeout |= bool(params.get("client_side_timeout"))

        if str(getattr(call_type, "value", "")).lstrip("a") == self.call_type.lstrip("a"):
            self._deployment = estimates.Deployment.of(params, params.get("model_info"))
            if self.has_default_max_tokens:
                params.pop("max_tokens", None)
            self._default_length = estimates.bound(
                params, self._deployment, self.call_type, self.estimate.prompt, self.reasoning_tokens
            )
            if self.call_type in ("acompletion", "atext_completion") and params.get("stream"):
                _request_stream_usage(params)
        elif usage.member(call_type, "value") == "acompletion" and params.get("stream_options"):
            params["stream_options"] = params["stream_options"] | {"include_usage": True}

    def begin_reply(self) -> upstream.Reply | None:
        """Start tracking a provider's response, or return None if the HTTP request is not a model call.

        HTTP requests made between attempts or during a stream have another source, such as a guardrail.
        """
        if not self._is_pending or self._reply.is_stream:
            return None
        self._reply = upstream.Reply()
        return self._reply

    def handle_answer(self, params: Data, response: object, call_type: object) -> None:
        """Record the usage of a successful attempt, unless the response is a stream."""
        if hasattr(response, "__aiter__") or not self._end_attempt(call_type):
            return

        dollars = params["litellm_logging_obj"].response_cost_calculator(result=response)
        used = usage.of_response(response, dollars or 0)

        # LiteLLM does not count spaces, and ignores the per-character price for some models.
        per_character = self._deployment.info.get("input_cost_per_character")
        if self.call_type == "aspeech" and per_character:
            used = replace(used, dollars=len(params["input"]) * float(per_character))

        self._warn_if_truncated(used)
        if self.has_tokens and self.expects_usage and not used.prompt + used.answer:
            log.warning("call %r has an answer without usage, so it costs its estimate", self.id)
            used = replace(self.estimate, dollars=used.dollars or self.estimate.dollars)
        self._book(used)

    def handle_error(self, error: Exception, call_type: object) -> None:
        """Record a failed attempt.

        The attempt is charged its estimate if it hit the caller's own timeout, or if LiteLLM cannot read a response
        with a success status. Any other timeout is charged in `close`, and only if no other usage was recorded.
        """
        if not self._end_attempt(call_type):
            return

        self._is_pending = False
        if isinstance(error, litellm.Timeout) or getattr(error, "status_code", None) == 408:
            self._timed_out = True
            # The model keeps generating after a timeout, so a short timeout with many retries must not be cheap.
            if self._caller_set_timeout:
                self._book(self._estimated("has hit the caller's timeout"))
            else:
                log.warning("an attempt of call %r has timed out, and is free if another one answers", self.id)
        elif self._reply.is_accepted:
            self._book(self._estimated("has an answer that LiteLLM cannot read"))

    def handle_log(self, details: Data, response: object) -> None:
        """Record the usage from LiteLLM's success log."""
        logged = details.get("standard_logging_object")
        if not logged or logged.get("status") == "failure":
            return

        used = usage.of_counts(logged, logged["response_cost"] or 0)
        counts = usage.member(logged.get("metadata"), "usage_object")
        in_response = usage.of_response(response, 0)
        cached = usage.cached_tokens(counts) or in_response.cached
        cache_write = usage.cache_write_tokens(counts) or in_response.cache_write
        if details.get("cache_hit"):
            self._logged = Usage()
        elif used != Usage():
            # A stream that ends early may have no prompt token count.
            uncounted = self._deployment.priced(0 if used.prompt else self.estimate.prompt, 0)
            self._logged = replace(used, cached=cached, cache_write=cache_write) + uncounted
        self._has_log.set()

    async def close(self, transcript: Transcript, status: int | None) -> None:
        """Determine the final usage when the request ends, and settle the reservation."""
        # A stream's status may come from a superseded model, so that status says nothing about the fallback.
        is_served = status is not None and status < 400 and not self._superseded
        if self.expects_usage and is_served and not self._is_booked and not self.failure:
            self._is_pending = True

        if self._is_pending:
            await self._await_log()
            self._warn_if_truncated(self._logged or Usage())
            if self._logged and self._logged != Usage() and not self._reply.has_usage:
                self._warn_of_count()
            if used := self._logged or await asyncio.to_thread(self._unlogged, transcript.text()):
                self._book(used)

        if self._timed_out and not self._is_booked:
            self._book(self._estimated("has timed out"))
        if self.call and is_served:
            self.call.is_answered = True
        self.is_closed = True
        is_answered = self.call and self.call.is_answered
        await self._settle()
        if self._superseded and not is_answered:
            await self._charge_superseded(self._superseded)

    async def _charge_superseded(self, superseded: Superseded) -> None:
        """Charge a model whose reservation has ended. If the request no longer fits, charge only the model's usage."""
        attributes = self.attributes | {"model": superseded.model}
        for requests, what in ((1, "request"), (0, "remaining usage")):
            try:
                reservation = await self.meters.reserve(attributes, Usage(), requests)
            except (tollkeeper.Error, MisnamedSum, UnknownMeters) as error:
                log.warning("call %r has no working fallback, and its %s is not charged: %s", self.id, what, error)
                if superseded.used == Usage():
                    return
                continue

            if superseded.warning:
                log.warning("call %r %s", self.id, superseded.warning)
            self.call, self._used = Call(self.id, reservation, is_answered=True), superseded.used
            await self._settle(requests)
            return

    def _estimated(self, reason: str) -> Usage:
        log.warning("call %r %s, so it costs its estimate", self.id, reason)
        return self.estimate

    def _warn_if_truncated(self, used: Usage) -> None:
        # The token count covers providers whose responses `upstream` cannot observe.
        if self._default_length and (self._reply.is_truncated or used.answer == self._default_length):
            log.warning(
                "call %r to `%s` was cut off at the default output limit of %d tokens, and is still charged; "
                "set `max_tokens` in the call or the model's `litellm_params`, or set TOLLKEEPER_MAX_TOKENS",
                self.id,
                self.attributes["model"],
                self._default_length,
            )

    def _warn_of_count(self) -> None:
        log.warning("call %r %s", self.id, COUNTED)

    def _warn_if_stream_is_replaced(self) -> None:
        if self._is_pending and self._reply.is_stream:
            log.warning(
                "call %r has a stream that another attempt replaces, so that stream may be free, "
                "or charged to the model that responds",
                self.id,
            )

    async def _await_log(self) -> None:
        """Wait for LiteLLM's background log. A failed call is logged only if its stream completed."""
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._has_log.wait(), FAILED_LOG_WAIT_MAX if self.failure else LOG_WAIT_MAX)

    def _unlogged(self, text: str) -> Usage | None:
        """Return the usage of an interrupted attempt, or None if the attempt served nothing."""
        details = getattr(self._logging, "model_call_details", {})

        # A caller can make LiteLLM abort a stream before the usage arrives, with a timeout or with repetitive output.
        error = repr((details.get("exception"), self.failure))
        if "repeating the same chunk" in error or (self._caller_set_timeout and "Timeout" in error):
            log.warning("LiteLLM has dropped the stream of call %r, so it costs its estimate", self.id)
            return self.estimate

        may_have_served = isinstance(details.get("exception"), (litellm.Timeout, litellm.APIResponseValidationError))
        is_broken = self._reply.has_events and not self._reply.has_usage and not may_have_served
        if text or is_broken or self._partial().answer:
            self._warn_of_count()
            return self._counted(text)

        if self.failure and not may_have_served and not self._reply.is_accepted:
            return None
        return self._estimated("has ended without usage")

    def _counted(self, text: str) -> Usage:
        """Return the usage of a broken stream: what the provider has reported, and a count of the rest."""
        partial = self._partial()
        answer = estimates.text_tokens(self.attributes["model"] or "", text)
        prompt = 0 if partial.prompt else self.estimate.prompt
        return partial + self._deployment.priced(prompt, max(answer - partial.answer, 0))

    def _partial(self) -> Usage:
        details = getattr(self._logging, "model_call_details", {})
        return usage.of_counts(details.get("combined_usage_object"), details.get("response_cost") or 0)

    def _end_attempt(self, call_type: object) -> bool:
        """End the attempt, and return whether its usage is still unrecorded. Streaming attempts are never ended."""
        attempt = _attempt.get()
        while attempt and attempt.call_type != call_type:
            attempt = attempt.outer
        if not attempt:
            return False

        _attempt.set(attempt.outer)
        return not attempt.is_booked

    def _book(self, used: Usage) -> None:
        if used.prompt and not used.dollars:
            used = replace(used, dollars=self._deployment.priced(used.prompt, used.answer).dollars)
        self._used += used
        self._is_booked = True
        self._is_pending = False

        attempt = _attempt.get()
        while attempt:
            attempt.is_booked = True
            attempt = attempt.outer

        if self.call:
            self.call.is_answered = True
            is_cached = self._logged == Usage()
            if not used.dollars and not is_cached and "microdollars" in self.call.reservation.answer.granted:
                self.meters.warn(f"LiteLLM has no price for `{self._deployment.params.get('model')}`, so it costs $0")

    async def _settle(self, requests: int = 1) -> None:
        call, self.call = self.call, None
        used, self._used = self._used, Usage()
        if not call:
            return

        granted = call.reservation.answer.granted
        amounts = self.meters.amounts(used, granted) | ({"requests": requests} if "requests" in granted else {})
        await end(call, amounts if call.is_answered else None)


def _request_stream_usage(params: Data) -> None:
    """Make the attempt's stream end with its usage, if the deployment reports usage only on request."""
    supported = litellm.get_supported_openai_params(params["model"], params.get("custom_llm_provider")) or []
    if "stream_options" in supported:
        params["stream_options"] = (params.get("stream_options") or {}) | {"include_usage": True}


async def end(call: Call, used: dict[str, int] | None) -> None:
    """Settle the reservation with `used`, or cancel the reservation if `used` is None. Log any client error."""
    try:
        state = await (call.reservation.cancel() if used is None else call.reservation.settle(used))
        if used and state == tollkeeper.State.UNKNOWN:
            log.warning("call %r at %s was settled before, or the server has forgotten it", call.id, used)
    except tollkeeper.Unavailable as error:
        log.warning("cannot settle call %r at %s yet, so the client keeps trying: %s", call.id, used, error)
    except tollkeeper.Error as error:
        log.error("cannot settle call %r at %s, so its lease will end it: %s", call.id, used, error)
