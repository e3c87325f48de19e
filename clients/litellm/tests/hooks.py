"""An operator's callback. If the prompt says so, it loses the adapter's context or starts a loop.

It also adds routes that the adapter does not know.
"""

from fastapi import Depends
from litellm.integrations.custom_logger import CustomLogger
from litellm.proxy import proxy_server
from litellm.proxy.auth.user_api_key_auth import user_api_key_auth
from litellm.types.integrations.custom_logger import (
    AgenticLoopPlan,
    AgenticLoopRequestPatch,
)
from tollkeeper.litellm import gate


class Hooks(CustomLogger):
    async def async_pre_call_deployment_hook(self, kwargs, call_type):
        if "lose it early" in str(kwargs.get("messages")):
            gate.exchanges.set(None)

    async def async_post_call_success_deployment_hook(self, request_data, response, call_type):
        if "lose it late" in str(request_data.get("messages")):
            gate.exchanges.set(None)

    async def async_logging_hook(self, kwargs, result, call_type):
        if "lose it" in str(kwargs.get("messages")):
            gate.exchanges.set(None)
        return kwargs, result

    async def async_should_run_agentic_loop(self, messages, **_):
        return "go round" in str(messages), {"tool_calls": []}

    async def async_build_agentic_loop_plan(self, **_):
        patch = AgenticLoopRequestPatch(messages=[{"role": "user", "content": "again"}])
        return AgenticLoopPlan(run_agentic_loop=True, request_patch=patch)


@proxy_server.app.post("/custom/private", dependencies=[Depends(user_api_key_auth)])
async def private_route():
    return {}


@proxy_server.app.post("/custom/public")
async def public_route():
    return {}


@proxy_server.app.post("/custom/model")
async def model_route():
    return await proxy_server.llm_router.acompletion("gpt", [{"role": "user", "content": "hello"}])


hooks = Hooks()
