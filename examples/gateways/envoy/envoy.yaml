# Envoy calls a cluster of Tollkeeper nodes before it forwards a request, with the certificates in gateway/.
# `./run` next to this file starts both.
#
# One listener has two APIs with different hosts: `media` (examples/policies/media.toml) and
# `generate` (generate.toml). An Envoy domain is an API of the policy. Tollkeeper finds the limits
# from method and path, so this config needs no rate limits for each route.
static_resources:
  listeners:
  - name: front
    address: { socket_address: { address: 127.0.0.1, port_value: 8080 } }
    filter_chains:
    - filters:
      - name: envoy.filters.network.http_connection_manager
        typed_config:
          "@type": type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager
          stat_prefix: front
          # Without this, Envoy trusts any client's X-Forwarded-For. Behind a load balancer, replace it
          # with the settings in docs/guides/envoy.md#client-ip-addresses-behind-a-load-balancer.
          use_remote_address: true
          # Envoy uses one status for all denials. This preserves the policy's 401, such as for an unknown key.
          local_reply_config:
            mappers:
            - status_code: 401
              filter:
                metadata_filter:
                  match_if_key_not_found: false
                  matcher:
                    filter: envoy.filters.http.ratelimit
                    path: [{ key: status }]
                    value: { string_match: { exact: "401" } }
          # Your authentication must set the headers that identify the client (x-team, x-user,
          # x-tier). Here clients can set them, so that you can try the example with curl.
          route_config:
            # The upstream server must see the same host as Tollkeeper.
            request_headers_to_remove: [x-forwarded-host]
            # Envoy appends the policy's headers, so remove the upstream server's headers of the same names.
            response_headers_to_remove: [x-ratelimit-limit, x-ratelimit-remaining, x-ratelimit-reset, ratelimit, ratelimit-policy]
            virtual_hosts:
            - name: generate
              domains: ["generate.example"]
              typed_per_filter_config:
                envoy.filters.http.ratelimit:
                  "@type": type.googleapis.com/envoy.extensions.filters.http.ratelimit.v3.RateLimitPerRoute
                  domain: generate
                  rate_limits: &rate_limits
                  - actions:
                    - request_headers: { header_name: ":method", descriptor_key: method }
                    - request_headers: { header_name: ":path", descriptor_key: path }
                    # The action `remote_address` cannot name its entry `ip`.
                    - &ip
                      extension:
                        name: ip
                        typed_config:
                          "@type": type.googleapis.com/envoy.extensions.rate_limit_descriptors.expr.v3.Descriptor
                          descriptor_key: ip
                          text: source.address
                    # For policies that read the host, a cookie or a claim. If a header is repeated,
                    # `request_headers` sends only the first value, whereas an expression sends all.
                    - request_headers: { header_name: ":authority", descriptor_key: "@host" }
                    - &cookie
                      extension:
                        name: cookie
                        typed_config:
                          "@type": type.googleapis.com/envoy.extensions.rate_limit_descriptors.expr.v3.Descriptor
                          descriptor_key: "@cookie"
                          text: "'cookie' in request.headers ? request.headers['cookie'] : ''"
                    - &authorization
                      extension:
                        name: authorization
                        typed_config:
                          "@type": type.googleapis.com/envoy.extensions.rate_limit_descriptors.expr.v3.Descriptor
                          descriptor_key: "@authorization"
                          text: "'authorization' in request.headers ? request.headers['authorization'] : ''"
                    # If a request lacks the header, `skip_if_absent` omits only this entry, and the
                    # request is denied if a limit needs it. Without `skip_if_absent`, Envoy omits the
                    # whole descriptor and does not call Tollkeeper, so the request is allowed.
                    - request_headers: { header_name: x-team, descriptor_key: team, skip_if_absent: true }
                    - request_headers: { header_name: x-user, descriptor_key: user, skip_if_absent: true }
                    - request_headers: { header_name: x-tier, descriptor_key: tier, skip_if_absent: true }
                    - request_headers: { header_name: x-request-id, descriptor_key: request_id, skip_if_absent: true }
                  # When a request ends for any reason, Envoy releases its concurrency permit.
                  # A request without a permit has no such metadata, and Envoy sends nothing.
                  - apply_on_stream_done: true
                    actions:
                    - metadata:
                        descriptor_key: permit
                        source: DYNAMIC
                        metadata_key: { key: envoy.filters.http.ratelimit, path: [{ key: permit }] }
                  # If the policy counts response statuses, such as failed logins, Envoy
                  # reports the status. Otherwise there is no such metadata, and Envoy sends nothing.
                  - apply_on_stream_done: true
                    actions:
                    - metadata:
                        descriptor_key: report
                        source: DYNAMIC
                        metadata_key: { key: envoy.filters.http.ratelimit, path: [{ key: report }] }
                    - extension:
                        name: status
                        typed_config:
                          "@type": type.googleapis.com/envoy.extensions.rate_limit_descriptors.expr.v3.Descriptor
                          descriptor_key: status
                          # The Lua filter below sets this metadata for a gRPC response or a failed login. If the
                          # client disconnects before there is a response, the status is 499.
                          text: >-
                            'tollkeeper.grpc' in metadata.filter_metadata ? metadata.filter_metadata['tollkeeper.grpc']['status']
                            : has(response.code) && response.code > 0 ? response.code : 499
                    - request_headers: { header_name: ":method", descriptor_key: method }
                    - request_headers: { header_name: ":path", descriptor_key: path }
                    - request_headers: { header_name: ":authority", descriptor_key: "@host" }
                    - *ip
                    - *cookie
                    - *authorization
                    - request_headers: { header_name: x-team, descriptor_key: team, skip_if_absent: true }
                    - request_headers: { header_name: x-user, descriptor_key: user, skip_if_absent: true }
                    - request_headers: { header_name: x-tier, descriptor_key: tier, skip_if_absent: true }
              routes:
              - match: { prefix: / }
                route: { cluster: upstream }
            - name: media
              domains: ["*"]
              typed_per_filter_config:
                envoy.filters.http.ratelimit:
                  "@type": type.googleapis.com/envoy.extensions.filters.http.ratelimit.v3.RateLimitPerRoute
                  rate_limits: *rate_limits
              routes:
              - match: { prefix: / }
                route: { cluster: upstream }
          http_filters:
          # Keep this filter even without gRPC services, and before the rate limit filter. If a request has gRPC's
          # content type, Envoy sends its own responses, such as denials, with status 200 and a gRPC status. The
          # filter restores the HTTP status unless the request is a gRPC call, and converts gRPC statuses for reports.
          - name: envoy.filters.http.lua
            typed_config:
              "@type": type.googleapis.com/envoy.extensions.filters.http.lua.v3.Lua
              default_source_code:
                inline_string: |
                  local STATUSES = { [0] = 200, 499, 500, 400, 504, 404, 409, 403, 429, 400, 409, 400, 501, 500, 503, 500, 401 }
                  local function http_status(code) return tostring(STATUSES[tonumber(code) or -1] or 500) end
                  local function record(response, code)
                    response:streamInfo():dynamicMetadata():set("tollkeeper.grpc", "status", http_status(code))
                  end
                  function envoy_on_request(request)
                    local headers = request:headers()
                    if not (headers:get("content-type") or ""):find("^application/grpc") then return end
                    local is_call = headers:get(":method") == "POST" and request:streamInfo():protocol():find("^HTTP/[23]")
                    if not is_call then request:streamInfo():dynamicMetadata():set("tollkeeper.request", "not_grpc", true) end
                  end
                  function envoy_on_response(response)
                    local headers = response:headers()
                    -- Uncomment this line to report a redirect to the login form as a failure: see docs/guides/reports.md.
                    -- if ((headers:get("location") or "") .. "?"):find("/login[?;]") then return record(response, 16) end
                    local is_grpc = ((headers:get("content-type") or "") .. ";"):find("^application/grpc[+;]")
                    if headers:get(":status") ~= "200" then return end
                    local code = headers:get("grpc-status")
                    if code then
                      local is_local = not headers:get("x-envoy-upstream-service-time")
                      if is_local and response:streamInfo():dynamicMetadata():get("tollkeeper.request") then
                        headers:replace(":status", http_status(code))
                      end
                      return record(response, code)
                    end
                    if not is_grpc then return end
                    -- A response that ends without a status counts as cancelled. This loop does not buffer the body.
                    record(response, 1)
                    for _ in response:bodyChunks() do end
                    local trailers = response:trailers()
                    if trailers and trailers:get("grpc-status") then record(response, trailers:get("grpc-status")) end
                  end
          - name: envoy.filters.http.ratelimit
            typed_config:
              "@type": type.googleapis.com/envoy.extensions.filters.http.ratelimit.v3.RateLimit
              domain: media
              # The call timeout. Envoy's default is 20 ms. If the cluster has not decided after three
              # quarters of the timeout, the node uses local fallback.
              timeout: 0.25s
              # If the call fails: false fails open, and true fails closed with status 500.
              failure_mode_deny: false
              # Otherwise a gRPC client gets UNAVAILABLE for a denial.
              rate_limited_as_resource_exhausted: true
              # The client gets the headers that the policy defines. If it defines none, Envoy can generate
              # its own:
              # enable_x_ratelimit_headers: DRAFT_VERSION_03
              # enable_retry_after_header: true
              rate_limit_service:
                transport_api_version: V3
                grpc_service:
                  envoy_grpc: { cluster_name: tollkeeper }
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
  - name: tollkeeper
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
