# Token limits, in the form that Envoy Gateway generates for Envoy AI Gateway. The rule in the
# BackendTrafficPolicy counts by the header `x-tenant-id`. Its request costs 0, its response costs the
# tokens, and metadata can replace its limit. `ratelimit.yaml` has the commands to run this.
static_resources:
  listeners:
  - name: default/ai/http
    address: { socket_address: { address: 127.0.0.1, port_value: 8080 } }
    filter_chains:
    - filters:
      - name: envoy.filters.network.http_connection_manager
        typed_config:
          "@type": type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager
          stat_prefix: front
          route_config:
            virtual_hosts:
            - name: models
              domains: ["*"]
              routes:
              - match: { prefix: / }
                route: { cluster: upstream, timeout: 600s }
                typed_per_filter_config:
                  envoy.filters.http.ratelimit:
                    "@type": type.googleapis.com/envoy.extensions.filters.http.ratelimit.v3.RateLimitPerRoute
                    domain: default/ai/http
                    rate_limits:
                    - actions: &actions
                      - generic_key:
                          descriptor_key: httproute/default/models/rule/0/match/0/*
                          descriptor_value: httproute/default/models/rule/0/match/0/*
                      - request_headers: { header_name: x-tenant-id, descriptor_key: rule-0-match-0 }
                      hits_addend: { number: 0 }
                      limit: &limit
                        dynamic_metadata:
                          metadata_key: { key: envoy.filters.http.ext_authz, path: [{ key: token_limit }] }
                    # Tollkeeper cannot tell this call from a check. So the limit needs `charge = "debt"`.
                    - actions: *actions
                      apply_on_stream_done: true
                      hits_addend: { format: "%DYNAMIC_METADATA(io.envoy.ai_gateway:llm_total_token)%" }
                      limit: *limit
          http_filters:
          # This filter stands in for two servers of a real gateway: the one that authenticates tenants
          # and knows their limits, and the one that reads the tokens from the model's response.
          - name: envoy.filters.http.lua
            typed_config:
              "@type": type.googleapis.com/envoy.extensions.filters.http.lua.v3.Lua
              default_source_code:
                inline_string: |
                  function envoy_on_request(stream)
                    if stream:headers():get("x-tenant-id") == "premium" then
                      local limit = { requests_per_unit = 5000, unit = "DAY" }
                      stream:streamInfo():dynamicMetadata():set("envoy.filters.http.ext_authz", "token_limit", limit)
                    end
                  end
                  function envoy_on_response(stream)
                    for chunk in stream:bodyChunks() do
                      local tokens = chunk:getBytes(0, chunk:length()):match('"total_tokens": ?(%d+)')
                      if tokens then
                        stream:streamInfo():dynamicMetadata():set("io.envoy.ai_gateway", "llm_total_token", tonumber(tokens))
                      end
                    end
                  end
          - name: envoy.filters.http.ratelimit
            typed_config:
              "@type": type.googleapis.com/envoy.extensions.filters.http.ratelimit.v3.RateLimit
              domain: default/ai/http
              timeout: 0.25s
              enable_x_ratelimit_headers: DRAFT_VERSION_03
              rate_limit_service:
                transport_api_version: V3
                grpc_service:
                  envoy_grpc: { cluster_name: ratelimit_cluster }
                  # Until the health check detects a dead node, retry on another node.
                  retry_policy:
                    # `reset` would retry calls that a failing node may already have charged.
                    retry_on: connect-failure,refused-stream,reset-before-request
                    num_retries: 5
                    # Envoy also uses `max_interval` as the per-try timeout. If it were shorter than
                    # `timeout`, Envoy would retry slow calls, and they would be charged twice.
                    retry_back_off: { base_interval: 0.001s, max_interval: 60s }
                    host_selection_retry_max_attempts: 5
                    retry_host_predicate:
                    - name: envoy.retry_host_predicates.previous_hosts
                      typed_config:
                        "@type": type.googleapis.com/envoy.extensions.retry.host.previous_hosts.v3.PreviousHostsPredicate
                    # After three attempts, fail over from the leader to the ready nodes.
                    retry_priority:
                      name: envoy.retry_priorities.previous_priorities
                      typed_config:
                        "@type": type.googleapis.com/envoy.extensions.retry.priority.previous_priorities.v3.PreviousPrioritiesConfig
                        update_frequency: 3
          - name: envoy.filters.http.router
            typed_config:
              "@type": type.googleapis.com/envoy.extensions.filters.http.router.v3.Router
  clusters:
  # Envoy prefers the leader, then any ready node, then any live node, which uses local fallback.
  - name: ratelimit_cluster
    lb_policy: CLUSTER_PROVIDED
    # By default, Envoy allows only three concurrent retries, and fails the other calls.
    circuit_breakers: { thresholds: [{ max_retries: 1024 }] }
    cluster_type:
      name: envoy.clusters.aggregate
      typed_config:
        "@type": type.googleapis.com/envoy.extensions.clusters.aggregate.v3.ClusterConfig
        clusters: [leader, ready_nodes, live_nodes]
  - name: ready_nodes
    connect_timeout: 1s
    typed_extension_protocol_options: &http2
      envoy.extensions.upstreams.http.v3.HttpProtocolOptions:
        "@type": type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions
        explicit_http_config: { http2_protocol_options: {} }
    load_assignment: &nodes
      cluster_name: nodes
      # One healthy node is enough. By default, Envoy would send some calls to the next cluster.
      policy: { overprovisioning_factor: 1000 }
      endpoints:
      - lb_endpoints:
        - endpoint: { address: { socket_address: { address: 127.0.0.1, port_value: 8081 } } }
        - endpoint: { address: { socket_address: { address: 127.0.0.2, port_value: 8081 } } }
        - endpoint: { address: { socket_address: { address: 127.0.0.3, port_value: 8081 } } }
    # This check fails on a node that is dead or partitioned, or whose disk hangs or is full.
    health_checks:
    - grpc_health_check: {}
      interval: 0.25s
      no_traffic_interval: 0.25s
      timeout: 0.2s
      unhealthy_threshold: 1
      healthy_threshold: 1
    # By default, a health change may take up to a second to apply.
    common_lb_config: &at_once { update_merge_window: 0s }
    transport_socket: &tls
      name: envoy.transport_sockets.tls
      typed_config:
        "@type": type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.UpstreamTlsContext
        common_tls_context:
          alpn_protocols: [h2]
          tls_params: { tls_maximum_protocol_version: TLSv1_3 }
          tls_certificates:
          - certificate_chain: { filename: gateway/tls.crt }
            private_key: { filename: gateway/tls.key }
          validation_context:
            trusted_ca: { filename: gateway/ca.crt }
            match_typed_subject_alt_names: [{ san_type: DNS, matcher: { exact: tollkeeper } }]
  - name: live_nodes
    connect_timeout: 1s
    typed_extension_protocol_options: *http2
    load_assignment: *nodes
    common_lb_config: *at_once
    # This check fails only on an unresponsive node. If it fails on every node, Envoy uses all of them.
    health_checks:
    - grpc_health_check: { service_name: liveness }
      interval: 0.25s
      no_traffic_interval: 0.25s
      timeout: 0.5s
      unhealthy_threshold: 1
      healthy_threshold: 1
    transport_socket: *tls
  - name: leader
    connect_timeout: 1s
    typed_extension_protocol_options: *http2
    load_assignment: *nodes
    common_lb_config: *at_once
    # A stalled leader fails all calls, so this check is aggressive. A false positive only spreads the calls.
    health_checks:
    - grpc_health_check: { service_name: leader }
      interval: 0.1s
      no_traffic_interval: 0.1s
      timeout: 0.1s
      unhealthy_threshold: 1
      healthy_threshold: 1
    transport_socket: *tls
  - name: upstream
    connect_timeout: 1s
    load_assignment:
      cluster_name: upstream
      endpoints:
      - lb_endpoints:
        - endpoint: { address: { socket_address: { address: 127.0.0.1, port_value: 9000 } } }
