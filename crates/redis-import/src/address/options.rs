//! The query options that Redis clients accept in URLs, and their meaning for an import.

#[derive(Clone, Copy)]
pub(super) enum OptionKind {
    Database,
    /// An additional Sentinel or cluster node.
    Host,
    Master,
    User,
    Password,
    SentinelUser,
    SentinelPassword,
    Tls,
    /// A certificate or key, which the import takes from `--from-tls` instead.
    TlsFile,
    /// An option that does not affect which keys are copied.
    Ignored,
}

/// The names of the options of each kind, separated by spaces.
const OPTIONS: &[(OptionKind, &str)] = &[
    (OptionKind::Database, "db database virtual_host"),
    (OptionKind::Host, "addr"),
    (OptionKind::Master, "master_name sentinel_master_id service_name"),
    (OptionKind::User, "username auth[user]"),
    (OptionKind::Password, "password auth auth[pass]"),
    (OptionKind::SentinelUser, "sentinel_username"),
    (OptionKind::SentinelPassword, "sentinel_password"),
    (OptionKind::Tls, "ssl tls"),
    (OptionKind::TlsFile, "ssl_ca_certs ssl_ca_path ssl_ca_data ssl_certfile ssl_keyfile"),
    // Client identification and reply decoding.
    (
        OptionKind::Ignored,
        "protocol unstable_resp3 legacy_responses client_name connection_name identity_suffix \
         disable_identity disable_client_info lib_name lib_version library_name library_version \
         decode_responses encoding encoding_errors charset string_numbers \
         show_friendly_error_stack",
    ),
    // Timeouts and retries.
    (
        OptionKind::Ignored,
        "timeout socket_timeout socket_connect_timeout connect_timeout command_timeout \
         dial_timeout read_timeout write_timeout read_write_timeout disconnect_timeout \
         context_timeout_enabled failing_timeout_seconds retry_on_timeout retry_on_error \
         max_retries max_retries_per_request min_retry_backoff max_retry_backoff dialer_retries \
         dialer_retry_timeout max_redirects health_check_interval ping_interval",
    ),
    // Sockets, pools and queues.
    (
        OptionKind::Ignored,
        "family no_delay keep_alive socket_keepalive socket_read_size read_buffer_size \
         write_buffer_size max_connections pool_size pool_fifo pool_timeout min_idle_conns \
         max_idle_conns max_active_conns max_concurrent_dials conn_max_idle_time conn_max_lifetime \
         conn_max_lifetime_jitter idle_timeout idle_check_frequency max_conn_age lazy_connect \
         enable_ready_check enable_offline_queue enable_auto_pipelining auto_resubscribe \
         auto_resend_unfulfilled_commands persistent",
    ),
    // Reading from replicas. The import reads from the masters, which have the same keys.
    (
        OptionKind::Ignored,
        "read_only replica_only route_by_latency route_randomly use_disconnected_replicas \
         read_from_replicas",
    ),
    // TLS strictness. The import always verifies the server's certificate.
    (
        OptionKind::Ignored,
        "ssl_cert_reqs ssl_check_hostname ssl_min_version skip_verify verify_peer",
    ),
];

/// Looks up an option, ignoring case and underscores, so `clientName` matches `client_name`.
pub(super) fn option_kind(name: &str) -> Option<OptionKind> {
    let normalized = name.replace('_', "");
    let is_match = |known: &str| known.replace('_', "").eq_ignore_ascii_case(&normalized);
    let row = OPTIONS.iter().find(|(_, names)| names.split(' ').any(is_match));
    row.map(|(option_kind, _)| *option_kind)
}
