"""A hook into LiteLLM's authentication. Many unmetered routes call no other hook that identifies the caller."""

import importlib
from collections.abc import Awaitable, Callable
from typing import Any

from litellm.proxy import proxy_server

from .usage import Data

Listener = Callable[[Any, Data], Awaitable[None]]


def watch(listener: Listener) -> bool:
    """Patch LiteLLM to call `listener` with the API key and body of each authorized request.

    The listener can reject a request by raising an exception. Returns False if this version of LiteLLM lacks the
    function to patch.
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
            # The failure hook releases the budget that LiteLLM reserved during authorization.
            await proxy_server.proxy_logging_obj.post_call_failure_hook(
                request_data={}, original_exception=error, user_api_key_dict=key
            )
            raise
        return recovered

    module._authorize_authenticated_request = watched_authorize
    return True
