"""Classification of LiteLLM's routes and call types.

A kind is METERED, FREE, HEALTH, or the name of an unmetered feature that TOLLKEEPER_UNMETERED can allow. Any route or
call type that is not listed here is treated as unmetered.
"""

import os
from collections.abc import Mapping

METERED = "metered"
FREE = "free"
# The operator's model health checks. A health check calls a model, but returns the output to no one.
HEALTH = "health"

UNMETERED = frozenset(os.environ.get("TOLLKEEPER_UNMETERED", "").replace(",", " ").split())
OBJECT_APIS = (
    "agents",
    "assistants",
    "batches",
    "containers",
    "conversations",
    "evals",
    "fine_tuning",
    "interactions",
    "skills",
    "vector_stores",
    "videos",
)


class Unmeterable(Exception):
    """A limit depends on usage that the adapter cannot measure, and TOLLKEEPER_UNMETERED does not allow the call."""

    def __init__(self, kind: str, reason: str = "a limit depends on their usage") -> None:
        super().__init__(
            f"Tollkeeper cannot meter calls with `{kind}`, and {reason}; "
            f"to let them pass unmetered, add `{kind}` to the proxy's TOLLKEEPER_UNMETERED"
        )


def admit(kind: str) -> None:
    """Raise `Unmeterable` if `kind` cannot be metered and is not listed in `TOLLKEEPER_UNMETERED`."""
    if is_unmetered(kind) and kind not in UNMETERED:
        raise Unmeterable(kind)


def is_unmetered(kind: str) -> bool:
    """Return whether calls of `kind` may incur usage that the adapter cannot measure."""
    return kind not in (METERED, FREE, HEALTH)


def uses_no_model(kind: str, scope: Mapping[str, object]) -> bool:
    """Return whether the request only reads or deletes a stored object, such as a batch."""
    return kind in OBJECT_APIS and scope["type"] == "http" and scope["method"] in ("GET", "HEAD", "DELETE")


def _by_name(kinds: dict[str, str]) -> dict[str, str]:
    return {name: kind for kind, names in kinds.items() for name in names.split()}


# Each name also covers its async variant, which has the prefix `a`.
CALL_TYPES = _by_name(
    {
        METERED: """completion text_completion responses compact_responses anthropic_messages generate_content
            generate_content_stream embedding image_generation image_edit speech transcription rerank""",
        FREE: """moderation get_responses delete_responses cancel_responses list_input_items create_file file_content
            file_delete file_list file_retrieve""",
        "agents": "send_message create_agent list_agents get_agent delete_agent list_agent_versions",
        "assistants": """add_message a_add_message create_assistants create_thread delete_assistant get_assistants
            get_messages get_thread run_thread run_thread_stream create_response_reply""",
        "batches": "create_batch cancel_batch retrieve_batch list_batches",
        "containers": """create_container delete_container list_containers retrieve_container list_container_files
            upload_container_file retrieve_container_file delete_container_file retrieve_container_file_content
            create_sandbox delete_sandbox run_code code_interpreter_tool""",
        "decisions": "decisions extraction systemone",
        "evals": """create_eval list_evals get_eval update_eval delete_eval cancel_eval create_run list_runs get_run
            cancel_run delete_run""",
        "fine_tuning": "create_fine_tuning_job cancel_fine_tuning_job list_fine_tuning_jobs retrieve_fine_tuning_job",
        "interactions": "create_interaction get_interaction delete_interaction cancel_interaction",
        "mcp": "call_mcp_tool list_mcp_tools",
        "ocr": "ocr",
        "pass_through": "pass_through_endpoint llm_passthrough_route",
        "realtime": """_arealtime _aresponses_websocket realtime_calls create_realtime_client_secret
            create_realtime_transcription_session create_realtime_translation_client_secret
            realtime_translation_calls""",
        "search": "search",
        "skills": "create_skill list_skills get_skill delete_skill",
        "vector_stores": """ingest query vector_store_create vector_store_search vector_store_retrieve vector_store_list
            vector_store_update vector_store_delete vector_store_file_content vector_store_file_create
            vector_store_file_delete vector_store_file_list vector_store_file_retrieve vector_store_file_update""",
        "videos": """create_video video_content video_create_character video_delete video_edit video_extension
            video_generation video_get_character video_list video_remix video_retrieve video_retrieve_job
            video_status""",
    }
)

# Routes are classified by handler function, because one handler can serve many paths. The handlers listed here share a
# module with handlers of other kinds.
FUNCTIONS = _by_name(
    {
        METERED: """chat_completion completion embeddings audio_speech audio_transcriptions responses_api
            cursor_chat_completions compact_response rerank image_generation image_edit_api anthropic_response
            google_generate_content google_stream_generate_content test_prompt""",
        FREE: """moderations cursor_model_list get_response delete_response cancel_response get_response_input_items
            responses_input_tokens google_count_tokens count_tokens event_logging_batch token_counter home get_routes
            fallback_login login login_v2 login_v3 login_v3_exchange onboarding claim_onboarding_link get_logo_url
            get_image get_favicon model_list model_info model_info_lookup model_info_v1 model_info_v2 model_group_info
            supported_openai_params transform_request model_streaming_metrics model_metrics model_deprecations
            model_metrics_slow_responses model_metrics_exceptions model_settings alerting_settings new_invitation
            invitation_info invitation_update invitation_delete update_config update_config_general_settings
            get_config_general_settings get_config_list delete_config_general_settings delete_callback get_config
            config_yaml_endpoint reload_model_cost_map schedule_model_cost_map_reload cancel_model_cost_map_reload
            get_model_cost_map_reload_status get_model_cost_map_source reload_anthropic_beta_headers
            schedule_anthropic_beta_headers_reload cancel_anthropic_beta_headers_reload get_adaptive_router_state
            get_anthropic_beta_headers_reload_status get_pass_through_endpoints create_pass_through_endpoints
            update_pass_through_endpoints delete_pass_through_endpoints login_resume""",
        "assistants": """get_assistants create_assistant delete_assistant create_threads get_thread add_messages
            get_messages run_thread""",
        "interactions": "create_interaction get_interaction delete_interaction cancel_interaction",
        "mcp": "proxy_mcp_route aggregate_mcp_route toolset_mcp_route dynamic_mcp_route",
        "queue": "async_queue_request",
        "realtime": """vertex_ai_live_passthrough_endpoint realtime_websocket_endpoint live_sessions_websocket_endpoint
            responses_websocket_endpoint""",
    }
)

# Modules and packages, mostly relative to `litellm.proxy`. The longest matching prefix wins.
MODULES = _by_name(
    {
        FREE: """fastapi litellm_enterprise _lazy_features a2a agent_endpoints.endpoints analytics_endpoints
            anthropic_endpoints.claude_code_endpoints anthropic_endpoints.gateway_endpoints caching_routes common_utils
            credential_endpoints discovery_endpoints guardrails lens logging_endpoints management management_endpoints
            memory moyai_endpoints openai_files_endpoints plugin_routes policy_engine prompts public_endpoints
            search_endpoints.search_tool_management spend_tracking telemetry tracing_endpoints ui_crud_endpoints
            vector_store_endpoints.management_endpoints vertex_ai_endpoints.langfuse_endpoints
            _experimental.mcp_server.discoverable_endpoints _experimental.mcp_server.byok_oauth_endpoints
            mcp_server.discoverable_endpoints mcp_server.byok_oauth_endpoints alerting_endpoints artifacts
            chat_endpoints litellm.integrations.lens scalar_reference swagger_reference""",
        HEALTH: "health_endpoints",
        "agents": "agent_endpoints google_endpoints.agents_endpoints",
        "batches": "batches_endpoints",
        "containers": "container_endpoints",
        "conversations": "litellm.chat",
        "decisions": "decisions_endpoints",
        "evals": "openai_evals_endpoints",
        "fine_tuning": "fine_tuning_endpoints",
        "mcp": "mcp_server _experimental.mcp_server",
        "ocr": "ocr_endpoints",
        "pass_through": "pass_through_endpoints",
        "realtime": "realtime_endpoints",
        "search": "search_endpoints",
        "skills": "anthropic_endpoints.skills_endpoints",
        "vector_stores": "rag_endpoints vector_store_endpoints vector_store_files_endpoints",
        "videos": "video_endpoints",
    }
)

# Mounted applications, by the last segment of the mount path.
MOUNTS = _by_name({FREE: "_next ui scalar swagger metrics", "mcp": "mcp"})


def kind_of_call(call_type: str) -> str:
    """Classify a LiteLLM call type. An unknown type yields `call:<type>`."""
    return CALL_TYPES.get(call_type) or CALL_TYPES.get(call_type.removeprefix("a")) or f"call:{call_type}"


def kind_of_route(route: object) -> str:
    """Classify a proxy route by its function, module or mount. An unknown route yields `route:<name>`."""
    endpoint = getattr(route, "endpoint", None)
    if endpoint is None:
        name = str(getattr(route, "path", "")).rpartition("/")[2]
        return MOUNTS.get(name, f"route:{name}")

    name = getattr(endpoint, "__name__", type(endpoint).__name__)
    if name in FUNCTIONS:
        return FUNCTIONS[name]

    module = endpoint.__module__.removeprefix("litellm.proxy.")
    while module and module not in MODULES:
        module = module.rpartition(".")[0]
    return MODULES.get(module, f"route:{name}")
