# Envoy in front of the service `backend`, with limits from the release `tollkeeper` in the same namespace.
# Set `domain` to an API of your policy. examples/gateways/envoy also has permits, reports and more attributes.
apiVersion: v1
kind: ConfigMap
metadata: {name: gateway}
data:
  # This file lets Envoy reload a renewed certificate without a restart.
  certificate.yaml: |
    resources:
    - "@type": type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.Secret
      name: gateway
      tls_certificate:
        certificate_chain: { filename: /tls/tls.crt }
        private_key: { filename: /tls/tls.key }
        watched_directory: { path: /tls }
  envoy.yaml: |
    node: { id: gateway, cluster: gateway }
    static_resources:
      listeners:
      - address: { socket_address: { address: "::", port_value: 8080, ipv4_compat: true } }
        filter_chains:
        - filters:
          - name: envoy.filters.network.http_connection_manager
            typed_config:
              "@type": type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager
              stat_prefix: front
              route_config:
                virtual_hosts:
                - name: all
                  domains: ["*"]
                  rate_limits:
                  - actions:
                    - request_headers: { header_name: ":method", descriptor_key: method }
                    - request_headers: { header_name: ":path", descriptor_key: path }
                    # Your authentication must set this header, or clients can spoof it.
                    - request_headers: { header_name: x-user, descriptor_key: user, skip_if_absent: true }
                  routes:
                  - match: { prefix: / }
                    route: { cluster: backend }
              http_filters:
              - name: envoy.filters.http.ratelimit
                typed_config:
                  "@type": type.googleapis.com/envoy.extensions.filters.http.ratelimit.v3.RateLimit
                  domain: shop
                  timeout: 0.25s
                  rate_limit_service:
                    transport_api_version: V3
                    grpc_service:
                      envoy_grpc: { cluster_name: tollkeeper }
                      retry_policy:
                        # `reset` would retry calls that a failing node may already have charged.
                        retry_on: connect-failure,refused-stream,reset-before-request
                        num_retries: 5
                        # `max_interval` is also the per-try timeout. Slow calls must not be retried.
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
      # Envoy prefers the leader, then any ready pod, then any live pod, which uses local fallback.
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
        type: STRICT_DNS
        dns_refresh_rate: 1s
        ignore_health_on_host_removal: true
        connect_timeout: 1s
        # Without this, Envoy would call pods with closed ports once most pods are unhealthy (panic mode), and
        # would apply a health change up to a second late.
        common_lb_config: &no_panic { healthy_panic_threshold: { value: 0 }, update_merge_window: 0s }
        typed_extension_protocol_options: &http2
          envoy.extensions.upstreams.http.v3.HttpProtocolOptions:
            "@type": type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions
            explicit_http_config: { http2_protocol_options: {} }
        load_assignment: &nodes
          cluster_name: nodes
          # One healthy pod is enough.
          policy: { overprovisioning_factor: 1000 }
          endpoints:
          - lb_endpoints:
            - endpoint: { address: { socket_address: { address: tollkeeper-nodes, port_value: 8081 } } }
        health_checks:
        - { grpc_health_check: {}, interval: 0.25s, no_traffic_interval: 0.25s, timeout: 0.2s, unhealthy_threshold: 1, healthy_threshold: 1 }
        transport_socket: &tls
          name: envoy.transport_sockets.tls
          typed_config:
            "@type": type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.UpstreamTlsContext
            common_tls_context:
              alpn_protocols: [h2]
              tls_params: { tls_maximum_protocol_version: TLSv1_3 }
              tls_certificate_sds_secret_configs:
              - { name: gateway, sds_config: { path_config_source: { path: /config/certificate.yaml } } }
              validation_context:
                trusted_ca: { filename: /tls/ca.crt }
                match_typed_subject_alt_names: [{ san_type: DNS, matcher: { exact: tollkeeper } }]
      - name: live_nodes
        type: STRICT_DNS
        dns_refresh_rate: 1s
        ignore_health_on_host_removal: true
        connect_timeout: 1s
        common_lb_config: *no_panic
        typed_extension_protocol_options: *http2
        load_assignment: *nodes
        health_checks:
        - { grpc_health_check: { service_name: liveness }, interval: 0.25s, no_traffic_interval: 0.25s, timeout: 0.5s, unhealthy_threshold: 1, healthy_threshold: 1 }
        transport_socket: *tls
      - name: leader
        type: STRICT_DNS
        dns_refresh_rate: 1s
        ignore_health_on_host_removal: true
        connect_timeout: 1s
        common_lb_config: *no_panic
        typed_extension_protocol_options: *http2
        load_assignment: *nodes
        # A stalled leader fails all calls, so this check is aggressive. A false positive only spreads the calls.
        health_checks:
        - { grpc_health_check: { service_name: leader }, interval: 0.1s, no_traffic_interval: 0.1s, timeout: 0.1s, unhealthy_threshold: 1, healthy_threshold: 1 }
        transport_socket: *tls
      - name: backend
        type: STRICT_DNS
        connect_timeout: 1s
        load_assignment:
          cluster_name: backend
          endpoints:
          - lb_endpoints:
            - endpoint: { address: { socket_address: { address: backend, port_value: 9000 } } }
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: gateway}
spec:
  selector:
    matchLabels: {app: gateway}
  template:
    metadata:
      labels: {app: gateway}
    spec:
      automountServiceAccountToken: false
      securityContext: {runAsNonRoot: true, runAsUser: 65532, fsGroup: 65532, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: envoy
          image: envoyproxy/envoy:v1.40.2
          command: [envoy, --config-path, /config/envoy.yaml, --disable-hot-restart]
          readinessProbe:
            tcpSocket: {port: 8080}
            periodSeconds: 2
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: config, mountPath: /config}
            - {name: tls, mountPath: /tls}
      volumes:
        - {name: config, configMap: {name: gateway}}
        - {name: tls, secret: {secretName: tollkeeper-client-gateway, defaultMode: 0440}}
---
apiVersion: v1
kind: Service
metadata: {name: gateway}
spec:
  selector: {app: gateway}
  ports: [{name: http, port: 80, targetPort: 8080}]
