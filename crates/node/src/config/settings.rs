//! The settings as an operator has written them, in flags or in the config file.
//!
//! Each setting is declared once, in the list below, in the order of `tollkeeper serve --help`:
//!
//! ```text
//! /// Maximum number of widgets [default: 100]
//! #[arg(long, value_name = "N", env = "TOLLKEEPER_MAX_WIDGETS")]
//! pub max_widgets: Option<u64> = 100,
//! ```
//!
//! This declares the flag `--max-widgets` with its help text, the variable, and the config file key
//! `max_widgets`. Code reads the value as `config.settings.max_widgets`.
//!
//! | declaration | type in [`Settings`] | value |
//! | --- | --- | --- |
//! | `Option<T> = default` | `T` | the flag or variable, else the file, else the default |
//! | `Option<T>` | `Option<T>` | the flag or variable, else the file |
//! | `bool` | `bool` | true if the flag, the variable or the file enables the switch |
//!
//! A setting that needs parsing or validation is `pub(super)`, so that other modules can only read
//! the result, which [`Config::resolve`](super::Config::resolve) stores in a field of its own. An
//! optional `#[serde(..)]` follows `#[arg(..)]`; `#[serde(skip)]` declares a flag without a key.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::ValueEnum;
use toml::de::DeTable;

use super::address::{ListenAddress, deserialize_tcp_address, parse_tcp_address};
use super::defaults::{ADMIN, CONNECTIONS_MAX, HISTORY_DAYS, KEYS_MAX, LISTEN, PEER_LISTEN};
use super::error::ConfigError;
use super::macros::settings;
use super::size;

settings! {
    /// TOML config file. Accepts every setting below except --restore and --for-tests, with
    /// underscores in the key (`max_keys = 1000`). Flags and environment variables override the
    /// file
    #[arg(long, value_name = "FILE", env = "TOLLKEEPER_CONFIG")]
    #[serde(skip)]
    pub(super) config: Option<PathBuf>,

    /// Policy file, or a directory of *.toml files that together form the policy [default: a
    /// built-in example]
    #[arg(long, value_name = "FILE|DIR", env = "TOLLKEEPER_POLICY")]
    pub policy: Option<PathBuf>,

    /// Listen address for the binary protocol. Like --resp, --http and --rls, accepts IP:PORT, a
    /// Unix socket (unix:/PATH), or one of each separated by a comma [default: 127.0.0.1:7440]
    #[arg(long, value_name = "ADDR", env = "TOLLKEEPER_LISTEN")]
    pub listen: Option<ListenAddress> = LISTEN.into(),

    /// Listen address (IP:PORT) for the web console, metrics, health checks and the JSON admin API
    /// [default: 127.0.0.1:7442]
    #[arg(long, value_name = "ADDR", env = "TOLLKEEPER_ADMIN", value_parser = parse_tcp_address)]
    #[serde(deserialize_with = "deserialize_tcp_address")]
    pub admin: Option<SocketAddr> = ADMIN,

    /// Listen address for Redis clients (rate limiter libraries, CL.THROTTLE, TOLL.CHECK) [default:
    /// off]
    #[arg(long, value_name = "ADDR", env = "TOLLKEEPER_RESP")]
    pub resp: Option<ListenAddress>,

    /// File containing the password that Redis clients must authenticate with [default: no
    /// password]
    #[arg(long, value_name = "FILE", env = "TOLLKEEPER_RESP_PASSWORD_FILE")]
    pub resp_password_file: Option<PathBuf>,

    /// Address of this node that is advertised to Redis clients for failover [default: the --resp
    /// address; if that is 0.0.0.0, the host that peers use to reach this node]
    #[arg(long, value_name = "HOST:PORT", env = "TOLLKEEPER_RESP_ADVERTISE")]
    pub(super) resp_advertise: Option<String>,

    /// Maximum memory for the keys of Redis clients. New keys are rejected when usage approaches
    /// this size [default: 1GB]
    #[arg(long, value_name = "SIZE", env = "TOLLKEEPER_RESP_MAX_BYTES")]
    pub(super) resp_max_bytes: Option<String>,

    /// Lua scripts that Redis clients may load and run: `all`, `none`, or a comma-separated list of
    /// SHA-1 hashes. Scripts that Tollkeeper implements natively need no Lua and are always allowed
    /// [default: all]
    #[arg(long, value_name = "SCRIPTS", env = "TOLLKEEPER_RESP_SCRIPTS")]
    pub(super) resp_scripts: Option<String> = "all".to_owned(),

    /// Listen address for checks over HTTP: the JSON API, and forward-auth for proxies [default:
    /// off]
    #[arg(long, value_name = "ADDR", env = "TOLLKEEPER_HTTP")]
    pub http: Option<ListenAddress>,

    /// Trusted proxies that may call /v1/authorize, /v1/report and /v1/rate-limit, as IP addresses
    /// or CIDR ranges, such as 10.0.0.0/8,::1. Clients on a Unix socket are always trusted
    /// [default: none]
    #[arg(long, value_name = "LIST", env = "TOLLKEEPER_HTTP_TRUSTED", value_delimiter = ',')]
    pub http_trusted: Option<Vec<String>> = Vec::new(),

    /// Request headers in which trusted proxies send attributes and costs, such as
    /// team=X-Team,cost.tokens=X-Tokens. The pattern `X-Toll-*` maps each attribute and cost to a
    /// header, such as X-Toll-Team and X-Toll-Cost. `method=`, `uri=` and `ip=` replace
    /// X-Forwarded-Method, X-Forwarded-Uri and X-Forwarded-For. The proxy must set or strip all of
    /// these headers, or its clients can spoof them [default: no attributes except `ip`]
    #[arg(long, value_name = "LIST", env = "TOLLKEEPER_HTTP_HEADERS", value_delimiter = ',')]
    pub http_headers: Option<Vec<String>> = Vec::new(),

    /// Maximum time that --http may hold a response for a limit with `delay`, such as 5s. Gateway
    /// timeouts must be longer than this, or the gateway may fail open [default: none, requests
    /// that need a delay are denied]
    #[arg(long, value_name = "DURATION", env = "TOLLKEEPER_HTTP_HOLD")]
    pub(super) http_hold: Option<String>,

    /// Decision timeout: how long a check on --http or --resp waits for the cluster before
    /// `when_unavailable` applies, such as 150ms. Gateway timeouts must be longer than this
    /// [default: none, a check waits up to 3s]
    #[arg(long, value_name = "DURATION", env = "TOLLKEEPER_ANSWER_WITHIN")]
    pub(super) answer_within: Option<String>,

    /// Retention period for the `request_id` (idempotency key) of a check, report or reservation
    /// [default: 10min]
    #[arg(long, value_name = "DURATION", env = "TOLLKEEPER_REQUEST_ID_TTL")]
    pub(super) request_id_ttl: Option<String>,

    /// Retention period for the `request_id` (idempotency key) of an adjustment [default: 7day]
    #[arg(long, value_name = "DURATION", env = "TOLLKEEPER_ADJUSTMENT_ID_TTL")]
    pub(super) adjustment_id_ttl: Option<String>,

    /// Host names that clients may use to address --http and --admin, such as toll.example.com.
    /// Other names are rejected to prevent DNS rebinding. IP addresses, names without a dot,
    /// *.localhost, *.internal and *.cluster.local are always allowed. Health checks and /metrics
    /// accept any name [default: none]
    #[arg(long, value_name = "LIST", env = "TOLLKEEPER_ALLOWED_HOSTS", value_delimiter = ',')]
    pub allowed_hosts: Option<Vec<String>> = Vec::new(),

    /// Listen address for Envoy's rate limit service v3 (gRPC), typically on port 8081 [default:
    /// off]
    #[arg(long, value_name = "ADDR", env = "TOLLKEEPER_RLS")]
    pub rls: Option<ListenAddress>,

    /// File permissions of Unix sockets, in octal. Any user with write access to a socket can
    /// connect without TLS or a certificate [default: 660]
    #[arg(long, value_name = "MODE", env = "TOLLKEEPER_SOCKET_MODE")]
    #[serde(deserialize_with = "size::text_or_number")]
    pub(super) socket_mode: Option<String>,

    /// Group that owns Unix sockets, by name or GID. The server's user must be a member of the
    /// group [default: the server's group]
    #[arg(long, value_name = "GROUP", env = "TOLLKEEPER_SOCKET_GROUP")]
    #[serde(deserialize_with = "size::text_or_number")]
    pub socket_group: Option<String>,

    /// File containing the admin token (at least 16 characters), which grants all permissions on
    /// all ports. When set, anonymous clients cannot make changes on the admin port. Use
    /// `tollkeeper principal` to create tokens with fewer permissions. An --insecure admin port
    /// that is reachable from the network never accepts changes from anonymous clients
    #[arg(long, value_name = "FILE", env = "TOLLKEEPER_ADMIN_TOKEN_FILE")]
    pub admin_token_file: Option<PathBuf>,

    /// URL to POST webhook events to, for example when a customer's usage of a quota reaches a
    /// percentage set by `notify` in the policy
    #[arg(long, value_name = "URL", env = "TOLLKEEPER_WEBHOOK", hide_env_values = true)]
    pub webhook: Option<String>,

    /// File containing the secret used to sign webhook events. Generate one with `openssl rand
    /// -base64 32`
    #[arg(long, value_name = "FILE", env = "TOLLKEEPER_WEBHOOK_SECRET_FILE")]
    pub webhook_secret_file: Option<PathBuf>,

    /// Enable TLS with the PEM files in this directory: tls.crt, tls.key, and ca.crt (the CA that
    /// client certificates are verified against). `tollkeeper cert` creates the directory, and a
    /// Kubernetes TLS secret uses the same file names. Changed files are reloaded and apply to new
    /// connections. TLS remains optional on loopback addresses [default: no TLS]
    #[arg(long, value_name = "DIR", env = "TOLLKEEPER_TLS")]
    pub tls: Option<PathBuf>,

    /// Ports that accept clients without TLS or a certificate: binary, admin, resp, http, rls. By
    /// default, only ports on loopback addresses accept such clients. Use only on a fully trusted
    /// network
    #[arg(long, value_name = "PORTS", env = "TOLLKEEPER_INSECURE", value_delimiter = ',')]
    pub insecure: Option<Vec<String>> = Vec::new(),

    /// Data directory for all state that must survive a restart; created if missing [default: none,
    /// all counters are lost on restart]
    #[arg(long, value_name = "DIR", env = "TOLLKEEPER_DATA")]
    pub data: Option<PathBuf>,

    /// Number of days of denial history that this node retains in --data. 0 disables the history
    /// [default: 14]
    #[arg(long, value_name = "DAYS", env = "TOLLKEEPER_HISTORY_DAYS")]
    pub(super) history_days: Option<u64> = HISTORY_DAYS.into(),

    /// Maximum size of the denial history on disk [default: 256MB]
    #[arg(long, value_name = "SIZE", env = "TOLLKEEPER_HISTORY_MAX_BYTES")]
    pub(super) history_max_bytes: Option<String>,

    /// Interval between snapshots on a standalone node, such as 500ms, 60s or 5min. A snapshot is
    /// skipped if there were no requests; probes and scrapes of --admin do not count. Ignored on a
    /// cluster node; see --log-max-bytes [default: 60s]
    #[arg(long, value_name = "DURATION", env = "TOLLKEEPER_SNAPSHOT_INTERVAL")]
    pub(super) snapshot_interval: Option<String>,

    /// Snapshot that a standalone node starts from. A cluster node rejects `previous`
    #[arg(long, value_name = "WHICH", value_enum, default_value = "latest")]
    #[serde(skip)]
    pub(super) restore: Option<StartSnapshot>,

    /// Run in test mode, in which an application's tests can reset the server and move its clock.
    /// Requires loopback addresses and cannot be used with --data
    #[arg(long)]
    #[serde(skip)]
    pub(super) for_tests: bool,

    /// Memory budget of this node, such as 512MB or 2GiB. When usage approaches the budget,
    /// `when_unavailable` applies to new keys, and existing keys are still counted. In a cluster,
    /// the smallest budget applies to all nodes [default: a safe fraction of the cgroup limit,
    /// ulimit and physical memory]
    #[arg(long, value_name = "SIZE", env = "TOLLKEEPER_MAX_MEMORY")]
    #[serde(deserialize_with = "size::text_or_number")]
    pub(super) max_memory: Option<String>,

    /// Maximum number of counters in memory. At the maximum, each limit's `when_unavailable`
    /// applies to requests with new keys [default: 16777216]
    #[arg(long, value_name = "N", env = "TOLLKEEPER_MAX_KEYS")]
    pub(super) max_keys: Option<u64> = KEYS_MAX,

    /// Maximum number of connections to each of --listen, --resp, --http and --rls [default: 10000]
    #[arg(long, value_name = "N", env = "TOLLKEEPER_MAX_CONNECTIONS")]
    pub(super) max_connections: Option<u64> = CONNECTIONS_MAX,

    /// Maximum number of worker threads for each of --listen, --resp, --http and --rls [default:
    /// one per CPU, or fewer if memory is low]
    #[arg(long, value_name = "N", env = "TOLLKEEPER_WORKERS")]
    pub(super) workers: Option<usize>,

    /// Name of the cluster to join. The nodes of a cluster enforce limits together. Requires
    /// --node-id and --data. Create the cluster with `tollkeeper cluster init`
    #[arg(long, value_name = "NAME", env = "TOLLKEEPER_CLUSTER", help_heading = "Cluster")]
    pub(super) cluster: Option<String>,

    /// Id of this node in the cluster, 1 or higher. Never reuse the id of a removed node
    #[arg(long, value_name = "N", env = "TOLLKEEPER_NODE_ID", help_heading = "Cluster")]
    pub(super) node_id: Option<u64>,

    /// Listen address (IP:PORT) for traffic from other nodes. Peers connect to the address given to
    /// `cluster init` or `cluster add` [default: 127.0.0.1:7441]
    #[arg(long, value_name = "ADDR", env = "TOLLKEEPER_PEER_LISTEN", value_parser = parse_tcp_address, help_heading = "Cluster")]
    #[serde(deserialize_with = "deserialize_tcp_address")]
    pub(super) peer_listen: Option<SocketAddr> = PEER_LISTEN,

    /// TLS mode for connections between nodes: `off`, `accept` or `require`. `accept` also allows
    /// peers without TLS, so that a running cluster can enable TLS in a rolling restart [default:
    /// require with --tls, otherwise off]
    #[arg(long, value_name = "WHEN", env = "TOLLKEEPER_PEER_TLS", help_heading = "Cluster")]
    pub(super) peer_tls: Option<String>,

    /// When this node syncs the Raft log to disk. `always`: before acknowledging each entry. `os`,
    /// or an interval such as `50ms`: entries are acknowledged once written to the operating system
    /// and synced later, so a power failure on a majority of nodes can lose the latest charges. In
    /// these two modes, a node that loses power may also have lost votes, and refuses to start:
    /// remove the node, empty its data directory, and add it with a new --node-id [default: always]
    #[arg(long, value_name = "WHEN", env = "TOLLKEEPER_FSYNC", help_heading = "Cluster")]
    pub(super) fsync: Option<String>,

    /// Maximum disk space for the Raft log, such as 500MB or 4GiB. The node takes snapshots and
    /// compacts the log to stay below this size. The disk also needs space for three snapshots
    /// [default: 1GiB or a quarter of the disk, whichever is smaller, but at least 32MiB]
    #[arg(long, value_name = "SIZE", env = "TOLLKEEPER_LOG_MAX_BYTES", help_heading = "Cluster")]
    pub(super) log_max_bytes: Option<String>,

    /// Disable log compaction and retain the entire Raft log, for `tollkeeper log inspect`. The
    /// disk fills up over time. By default, the node deletes log entries that a snapshot covers
    #[arg(long, env = "TOLLKEEPER_KEEP_LOG", help_heading = "Cluster")]
    pub(super) keep_log: bool,

    /// Raft election timeout, from 150ms to 30s. Raise it (to 1s, for example) if nodes are in
    /// different regions or machines stall. A failed leader is replaced after three to four times
    /// this duration [default: 150ms]
    #[arg(
        long,
        value_name = "DURATION",
        env = "TOLLKEEPER_ELECTION_TIMEOUT",
        help_heading = "Cluster"
    )]
    pub(super) election_timeout: Option<String>,

    /// Which nodes should lead, as a list of --node-id=PRIORITY, such as 1=10,2=5. A leader
    /// transfers leadership to a healthy node of higher priority. Priorities are from 0 to 255, and
    /// an unlisted node has 0. Each node reads only its own entry, so set the same list on all
    /// nodes [default: none]
    #[arg(
        long,
        value_name = "ID=N,...",
        env = "TOLLKEEPER_LEADER_PRIORITIES",
        help_heading = "Cluster"
    )]
    pub(super) leader_priorities: Option<String>,

    /// When to forfeit an unresponsive node's quota share (its preallocated quota for limits with
    /// `answer = "memory"`) and count the share as spent. `after-silence`: after 10s without
    /// contact, or longer with a higher --election-timeout. `on-restart`: only when that node
    /// restarts or is removed; use this for machines whose clock stops while they are suspended
    /// [default: after-silence]
    #[arg(long, value_name = "WHEN", env = "TOLLKEEPER_WRITE_OFF", help_heading = "Cluster")]
    pub(super) write_off: Option<String>,

    /// When the leader replies to Redis commands and scripts. `committed`: after their writes are
    /// committed. `early`: before the commit, so a failover may lose the last 100ms of writes. Set
    /// the same value on all nodes [default: committed]
    #[arg(long, value_name = "WHEN", env = "TOLLKEEPER_REDIS_REPLY", help_heading = "Cluster")]
    pub(super) redis_reply: Option<String>,

    /// Let a node that starts with an empty --data rejoin automatically with the same --node-id, as
    /// long as the other nodes have a quorum. A node with a damaged log quarantines its files and
    /// rejoins in the same way. A removed node deletes its data and waits to be added again. Set
    /// this on all nodes
    #[arg(long, env = "TOLLKEEPER_SELF_REPLACE", help_heading = "Cluster")]
    pub(super) self_replace: bool,

    /// Name of the client certificate that may run `cluster init` on this node while the node is
    /// empty. The admin token is always allowed. Has no effect if the admin port is on a loopback
    /// address [default: any certificate issued by the CA, unless an admin token is set]
    #[arg(long, value_name = "NAME", env = "TOLLKEEPER_INIT_BY", help_heading = "Cluster")]
    pub(super) init_by: Option<String>,

    /// Run as a node of the `tollkeeper demo` that uses this directory
    #[arg(long, value_name = "DIR", hide = true)]
    #[serde(skip)]
    pub(super) demo_directory: Option<PathBuf>,
}

/// The snapshot to start from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum StartSnapshot {
    /// The latest snapshot
    Latest,
    /// The snapshot before the latest; the latest is moved aside
    Previous,
}

impl RawSettings {
    /// Parses the TOML `text` of the configuration file `name`.
    ///
    /// The derived deserializer is large and runs once. `#[inline]` moves its code generation into
    /// the binary crate, which is compiled without optimization.
    ///
    /// # Errors
    ///
    /// Fails if `text` is invalid. The message quotes the offending line.
    #[inline]
    pub fn parse(name: &str, text: &str) -> Result<Self, ConfigError> {
        toml::from_str(text).map_err(|error| ConfigError::File {
            name: name.to_owned(),
            message: error.to_string(),
        })
    }

    /// Returns whether `text` is valid TOML with the top-level key `key`.
    pub fn has_key(text: &str, key: &str) -> bool {
        DeTable::parse(text).is_ok_and(|table| table.get_ref().contains_key(key))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_switch_is_on_if_the_flag_or_the_file_enables_it() {
        let keep_log = |keep_log: bool, file: &str| {
            let flags = RawSettings { keep_log, ..RawSettings::default() };
            Settings::merge(flags, RawSettings::parse("f.toml", file).unwrap()).keep_log
        };
        assert!(!keep_log(false, ""));
        assert!(keep_log(false, "keep_log = true"));
        assert!(keep_log(true, "keep_log = false"));
    }

    #[test]
    fn the_file_rejects_settings_that_are_only_flags() {
        for key in ["config", "restore", "for_tests", "demo_directory"] {
            let error = RawSettings::parse("f.toml", &format!("{key} = true")).unwrap_err();
            assert!(error.to_string().contains(&format!("unknown field `{key}`")), "{error}");
        }
    }
}
