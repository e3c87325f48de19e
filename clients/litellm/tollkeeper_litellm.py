"""Limits LiteLLM's proxy with Tollkeeper. `README.md` says how to set it up.

Before a call, it reserves the most that the call can cost. Afterwards it settles at the real cost.
This file has LiteLLM's hooks, and the package `tollkeeper.litellm` has the rest.
"""

import asyncio
import os
import uuid
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from importlib.metadata import version
from pathlib import Path
from urllib.parse import parse_qs

import tollkeeper
from litellm.integrations.custom_logger import CustomLogger
from litellm.proxy import common_request_processing, proxy_server
from litellm.proxy._types import ProxyException, UserAPIKeyAuth
from litellm.router_utils import cooldown_handlers
from tollkeeper.litellm import auth, catalog, estimates, fields, gate
from tollkeeper.litellm.call import Bill, Call, log
from tollkeeper.litellm.meters import Meters, MisnamedSum, UnknownMeters
from tollkeeper.litellm.probes import Obstacle
from tollkeeper.litellm.streams import Transcript
from tollkeeper.litellm.usage import PARTS, Data, Usage, member

API = os.environ.get("TOLLKEEPER_API", "litellm")
LEASE = float(os.environ.get("TOLLKEEPER_LEASE", 1800))
SENDS_PARTS = os.environ.get("TOLLKEEPER_TOKEN_PARTS") == "1"
TESTED_LITELLM = "1.117"


class Limiter(CustomLogger):
    def __init__(self) -> None:
        super().__init__()
        if (found := version("litellm")).rpartition(".")[0] != TESTED_LITELLM:
            log.warning("the adapter is tested with LiteLLM %s, and may bill wrongly with %s", TESTED_LITELLM, found)
        tls, token_file = os.environ.get("TOLLKEEPER_TLS"), os.environ.get("TOLLKEEPER_TOKEN_FILE")
        self._client = tollkeeper.AsyncClient(
            os.environ.get("TOLLKEEPER_SERVER", "127.0.0.1:7440"),
            timeout=float(os.environ.get("TOLLKEEPER_TIMEOUT", 5)),
            tls=tollkeeper.certificates(tls) if tls else None,
            token=Path(token_file).read_text("utf-8-sig").strip() if token_file else None,
        )
        is_watching = auth.watch(self._handle_authorized)
        gate.install(proxy_server.app.router, self._check_anonymous if is_watching else None)

    async def async_pre_call_hook(
        self, user_api_key_dict: UserAPIKeyAuth, cache: object, data: Data, call_type: str
    ) -> Data:
        key, model = user_api_key_dict, model_of(data)
        exchange = gate.exchanges.get()
        is_next_tool_call = exchange and exchange.kind == "mcp" and exchange.bill
        if exchange is None or exchange.ended.is_set() or is_next_tool_call:
            with as_proxy_errors():
                await self._count_detached(exchange, key, model, call_type)
            return data

        if catalog.is_unmetered(exchange.kind):
            with as_proxy_errors():
                await self._reserve_request(exchange, key, model, exchange.kind)
            return data

        # LiteLLM comes here again for its own steps within a call, and if its own limiter chooses a fallback.
        if exchange.bill and (exchange.kind != catalog.METERED or exchange.bill.call_type != call_type):
            return data

        with as_proxy_errors():
            kinds, is_metered = [], exchange.kind == catalog.METERED
            if is_metered:
                kinds = list(fields.obstacles(exchange.sent_fields(data), data, call_type))
                prepare(data, call_type, key.team_id)

            meters = Meters(self._client, API, LEASE, SENDS_PARTS, is_metered)
            bill = Bill(meters, "", call_type, attributes_of(exchange, key), is_metered and not kinds)
            bill = exchange.bill = exchange.bill or bill
            bill.id = data.get("litellm_call_id", "")
            if is_metered:
                kinds = filter(catalog.is_unmetered, (catalog.kind_of_call(call_type), *kinds))
                bill.obstacles = [fields.call_obstacle(kind, data, call_type) for kind in kinds]
                await reserve(bill, model, data)
            else:
                await bill.reserve(model, Usage())
        return data

    async def _handle_authorized(self, key: UserAPIKeyAuth, body: Data) -> None:
        """Limits an unmetered route before it runs, because the route may never call `async_pre_call_hook`."""
        exchange = gate.exchanges.get()
        if exchange is None or exchange.ended.is_set() or exchange.key:
            return
        exchange.key = key
        if not catalog.is_unmetered(exchange.kind):
            return

        query = parse_qs(exchange.scope.get("query_string", b"").decode("latin-1"))
        in_query = query.get("model", [""])[-1] if exchange.scope["type"] == "websocket" else ""
        model = estimates.public_name(str(member(body, "model") or in_query))
        with as_rejection(exchange):
            if exchange.kind == "mcp":
                # Tool calls count as requests. The other messages of an MCP session are free.
                exchange.late_check = None
                await self._check(attributes_of(exchange, key), "mcp", model)
            else:
                await self._reserve_request(exchange, key, model, exchange.kind)

    async def _check_anonymous(self, exchange: gate.Exchange) -> None:
        """Limits an unmetered route that responds without LiteLLM's authentication or hooks."""
        with suppress(ProxyException), as_rejection(exchange):
            await self._reserve_if_countable(exchange, "", exchange.kind)

    async def _reserve_if_countable(self, exchange: gate.Exchange, model: str, kind: str) -> None:
        """Lets a request pass uncounted if it lacks the attributes that the limits need, as an operator's may."""
        key = exchange.key or UserAPIKeyAuth()
        try:
            await self._reserve_request(exchange, key, model, kind)
        except tollkeeper.Refused as refused:
            if refused.code != tollkeeper.Code.BAD_ATTRIBUTE:
                raise
            await self._check(attributes_of(exchange, key), kind, model)

    async def _reserve_request(self, exchange: gate.Exchange, key: UserAPIKeyAuth, model: str, kind: str) -> None:
        """Reserves one request and no usage. A later call replaces the reservation if it knows the key or the model."""
        bill = exchange.bill or self._request_bill(exchange, key)
        if key.api_key and not bill.attributes["key"]:
            bill.attributes |= attributes_of(exchange, key)
        elif exchange.bill and model in ("", bill.attributes["model"]):
            return

        if not catalog.uses_no_model(kind, exchange.scope):
            bill.obstacles = [fields.route_obstacle(kind, model, exchange.scope["path"])]
        # The bill is attached only if the call may pass, so that a retry by the route is checked again.
        exchange.bill = None
        try:
            await bill.reserve(model, Usage())
        except tollkeeper.Unavailable as error:
            if not error.allowed:
                raise
        exchange.bill, exchange.late_check = bill, None

    async def _check_route_fallback(self, model: str) -> None:
        """Checks a fallback on an unmetered route, because other limits may apply to its model."""
        exchange = gate.exchanges.get()
        if exchange and exchange.bill and exchange.bill.obstacles and catalog.is_unmetered(exchange.kind):
            with as_proxy_errors():
                await self._check(exchange.bill.attributes, exchange.kind, model)

    async def _count_detached(
        self, exchange: gate.Exchange | None, key: UserAPIKeyAuth, model: str, call_type: str
    ) -> None:
        """Limits a call whose end the gate cannot observe. It counts as a request at once, and holds no permit."""
        kind = "mcp" if catalog.kind_of_call(call_type) == "mcp" else "internal"
        if kind == "internal":
            log.warning("a call of the type %s belongs to no open request, so it cannot be metered", call_type)
            if exchange and exchange.bill:
                # The request that started this call is already counted.
                await self._check(exchange.bill.attributes, kind, model)
                return

        bill = self._request_bill(exchange, key)
        bill.obstacles = [fields.route_obstacle(kind, model, "")]
        await bill.reserve(model, Usage())
        await bill.close(Transcript(), 200)

    def _request_bill(self, exchange: gate.Exchange | None, key: UserAPIKeyAuth) -> Bill:
        meters = Meters(self._client, API, LEASE, SENDS_PARTS, sends_usage=False)
        return Bill(meters, "", "", attributes_of(exchange, key), expects_usage=False)

    async def _check(self, attributes: dict[str, str | None], kind: str, model: str) -> None:
        if kind not in catalog.UNMETERED:
            meters = Meters(self._client, API, LEASE, SENDS_PARTS)
            await meters.check(attributes | {"model": model}, [fields.route_obstacle(kind, model, "")])

    async def async_pre_call_deployment_hook(self, kwargs: Data, call_type: object) -> Data:
        if kwargs.get("_agentic_loop_depth"):
            bill = getattr(gate.exchanges.get(), "bill", None)
            log.warning("call %r has started one of the `loops`, which cannot be metered", bill and bill.id)
            with as_proxy_errors():
                if bill:
                    await self._check(bill.attributes, "loops", bill.attributes.get("model") or "")
                    bill.obstacles.append(Obstacle("loops"))
                else:
                    await self._check(attributes_of(None, UserAPIKeyAuth()), "loops", model_of(kwargs))

        # A fallback has its own limits and weights.
        fallback = fallback_of(kwargs)
        if bill := bill_of(kwargs):
            if fallback:
                await fall_back(bill, fallback, kwargs)
            bill.begin_attempt(kwargs, call_type)
            return kwargs

        warn_if_lost(kwargs)
        if fallback:
            await self._check_route_fallback(fallback)

        # Some routes for administrators call a model without `async_pre_call_hook`, and so may unknown routes.
        exchange = gate.exchanges.get()
        if exchange and (exchange.kind == catalog.FREE or exchange.late_check) and not exchange.ended.is_set():
            if not exchange.bill and catalog.kind_of_call(str(member(call_type, "value"))) == catalog.METERED:
                kind = "internal" if exchange.kind == catalog.FREE else exchange.kind
                with as_proxy_errors():
                    await self._reserve_if_countable(exchange, model_of(kwargs), kind)
        return kwargs

    async def async_post_call_success_deployment_hook(
        self, request_data: Data, response: object, call_type: object
    ) -> None:
        if bill := bill_of(request_data):
            bill.handle_answer(request_data, response, call_type)
        else:
            warn_if_lost(request_data)

    async def async_post_call_failure_deployment_hook(
        self, request_data: Data, exception: Exception, call_type: object, **_: object
    ) -> None:
        if bill := bill_of(request_data):
            bill.handle_error(exception, call_type)
        else:
            warn_if_lost(request_data)

    async def async_logging_hook(self, kwargs: Data, result: object, call_type: str) -> tuple[Data, object]:
        """Unlike `async_log_success_event`, a caller cannot turn this off."""
        if bill := bill_of(kwargs):
            bill.handle_log(kwargs, result)
        return kwargs, result

    async def async_post_call_failure_hook(
        self,
        request_data: Data,
        original_exception: Exception,
        user_api_key_dict: UserAPIKeyAuth,
        traceback_str: str | None = None,
    ) -> None:
        """Unlike `async_log_failure_event`, this comes only after all retries and fallbacks."""
        if bill := bill_of(request_data):
            bill.failure = original_exception

    async def async_post_call_response_headers_hook(
        self, data: Data, *_: object, **__: object
    ) -> dict[str, str] | None:
        call = call_of(data)
        return call.reservation.answer.response.headers if call else None


def attributes_of(exchange: gate.Exchange | None, key: UserAPIKeyAuth) -> dict[str, str | None]:
    scope = exchange.scope if exchange else {"method": "POST"}
    return {
        "method": scope.get("method", "GET"),
        "path": key.request_route or scope.get("path", "/"),
        "key": key.api_key,
        "team": key.team_id,
        "org": key.org_id,
        "user": key.user_id,
    }


def model_of(data: Data) -> str:
    return estimates.public_name(str(data.get("model") or ""))


def fallback_of(attempt: Data) -> str:
    """The public name of the attempt's model if the attempt is a fallback, and otherwise an empty string."""
    # The router writes to one of these fields, and removes `attempted_fallbacks` from the other, which is the caller's.
    for metadata in (attempt.get("litellm_metadata"), attempt.get("metadata")):
        if attempt.get("fallback_depth") and member(metadata, "attempted_fallbacks"):
            return estimates.public_name(str(member(metadata, "model_group") or ""))
    return ""


def bill_of(data: Data) -> Bill | None:
    """The bill of this request, if it is metered. Calls that a guardrail makes within it have other ids."""
    exchange = gate.exchanges.get()
    bill = exchange.bill if exchange and exchange.kind == catalog.METERED else None
    return bill if bill and not bill.is_closed and bill.owns(data) else None


def warn_if_lost(data: Data) -> None:
    exchange = gate.exchanges.get()
    if data.get("proxy_server_request") and (exchange is None or exchange.ended.is_set()):
        log.warning("an attempt of call %r has lost its context, so its cost may be missing", data.get("litellm_call_id"))


def call_of(data: Data) -> Call | None:
    exchange = gate.exchanges.get()
    call = exchange.bill.call if exchange and exchange.bill else None
    return call if call and call.id == data.get("litellm_call_id") else None


def prepare(data: Data, call_type: str, team: str | None) -> None:
    """Makes sure that the call has an id, and that its stream ends with the usage."""
    data["litellm_call_id"] = data.get("litellm_call_id") or str(uuid.uuid4())
    estimates.drop_empty_lengths(data)

    options = data.get("stream_options") or {}
    if not isinstance(options, dict):
        raise ValueError("`stream_options` must be an object")
    if not data.get("stream") or options.get("include_usage") is True:
        return

    if call_type not in ("acompletion", "atext_completion"):
        # LiteLLM asks for the usage when it translates these APIs, unless the caller's options replace its own.
        if "include_usage" in options or not options or call_type != "aresponses":
            data.pop("stream_options", None)
        return

    # If some of the model's deployments lack the option, `Bill.begin_attempt` sets the option for the others.
    data["_litellm_strip_stream_usage"] = True
    if common_request_processing.model_deployments_support_stream_options(
        data.get("model"), proxy_server.llm_router, team
    ):
        data["stream_options"] = options | {"include_usage": True}


async def reserve(bill: Bill, model: str, data: Data) -> None:
    team = bill.attributes["team"]
    if bill.has_default_max_tokens:
        data.pop("max_tokens", None)

    # Counting the tokens of a long prompt would hold up other calls.
    candidates = await asyncio.to_thread(estimates.candidates, model, data, bill.call_type, team)
    bill.reasoning_tokens = await largest_that_fits(bill, model, candidates)
    estimate = candidates[bill.reasoning_tokens]
    if bill.call_type == "anthropic_messages":
        bill.has_default_max_tokens |= estimates.require_length(data, team, bill.reasoning_tokens)

    bill.has_tokens = fields.has_tokens(data, bill.call_type)
    await bill.reserve(model, estimate, [] if bill.has_tokens else [Obstacle("no_tokens", PARTS)])


async def largest_that_fits(bill: Bill, model: str, candidates: dict[int, Usage]) -> int:
    """Chooses the default for reasoning, so that a quota below the largest default does not deny every call."""
    *larger, smallest = candidates
    for tokens in larger:
        if await bill.meters.can_ever_fit(bill.attributes | {"model": model}, candidates[tokens]):
            return tokens
    return smallest


async def fall_back(bill: Bill, model: str, data: Data) -> None:
    if not bill.call or model != bill.attributes.get("model"):
        exchange = gate.exchanges.get()
        await bill.supersede(exchange.transcript.text() if exchange else "")
        with as_proxy_errors():
            await reserve(bill, model, data | {"model": model})


@contextmanager
def as_proxy_errors() -> Iterator[None]:
    try:
        yield
    except tollkeeper.Denied as denied:
        response = denied.answer.response
        raise refusal(str(denied), "rate_limit_error", response.status, response.headers) from None
    except catalog.Unmeterable as error:
        raise refusal(str(error), "permission_error", 403) from None
    except (MisnamedSum, UnknownMeters) as error:
        raise refusal(str(error), "api_error", 503) from None
    except ValueError as error:
        raise refusal(str(error), "invalid_request_error", 400) from None
    except tollkeeper.Error as error:
        log.error("cannot reserve: %s", error)
        if not (isinstance(error, tollkeeper.Unavailable) and error.allowed):
            raise refusal("the limits cannot be checked", "api_error", 503) from None


@contextmanager
def as_rejection(exchange: gate.Exchange) -> Iterator[None]:
    """Makes the gate send the error, because routes would report it as a failed authentication."""
    try:
        with as_proxy_errors():
            yield
    except ProxyException as error:
        exchange.rejection = gate.Rejection(error.status_code, error.type, error.message, exchange.denial_headers)
        raise


def refusal(message: str, kind: str, status: int, headers: dict[str, str] | None = None) -> ProxyException:
    """Some routes read `status_code` instead of `code`, and drop the headers."""
    error = ProxyException(message, kind, None, status, headers)
    error.status_code = status
    # Without this mark, one caller's denied fallback would put the deployment into cooldown for all callers.
    # The function has another purpose, but is the only such mark in the tested version. Later versions may lack it.
    if mark := getattr(cooldown_handlers, "mark_advisor_orchestration_failure", None):
        mark(error)
    if exchange := gate.exchanges.get():
        exchange.denial_headers = headers or {}
    return error


limiter = Limiter()
