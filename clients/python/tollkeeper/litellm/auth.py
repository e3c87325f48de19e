"""Observes LiteLLM's authentication, because many routes that cannot be metered call no hook that names the caller."""

import importlib
from collections.abc import Awaitable, Callable
from typing import Any

from litellm.proxy import proxy_server

from .usage import Data

Listener = Callable[[Any, Data], Awaitable[None]]


def watch(listener: Listener) -> bool:
    """Calls `listener` with the key and the body of each authorized request. The listener may reject it by raising.

    Returns False if this version of LiteLLM lacks the function to wrap.
    """
    module: Any = importlib.import_module("litellm.proxy.auth.user_api_key_auth")
    authorize = getattr(module, "_authorize_authenticated_request", None)
    if authorize is None:
        return False

    async def watched_authorize(
        user_api_key_auth_obj: Any, request: Any, request_data: Data, route: str, *args: Any, **kwargs: Any
    ) -> Any:
        recovered = await authorize(user_api_key_auth_obj, request, request_data, route, *args, **kwargs)
        key = recovered or user_api_key_auth_obj
        key.request_route = key.request_route or module.normalize_request_route(route)
        try:
            await listener(key, request_data)
        except Exception as error:
            # This hook releases the budget that LiteLLM has reserved during authorization.
            await proxy_server.proxy_logging_obj.post_call_failure_hook(
                request_data={}, original_exception=error, user_api_key_dict=key
            )
            raise
        return recovered

    module._authorize_authenticated_request = watched_authorize
    return True
