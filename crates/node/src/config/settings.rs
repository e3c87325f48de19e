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
use serde::Deserialize;
use toml::de::{DeTable, Deserializer};

use super::address::{ListenAddress, deserialize_tcp_address, parse_tcp_address};
use super::defaults::{ADMIN, CONNECTIONS_MAX, HISTORY_DAYS, KEYS_MAX, LISTEN, PEER_LISTEN};
use super::error::ConfigError;
use super::legacy::IGNORED_KEYS;
use super::macros::settings;
use super::size;

settings! {
    /// TOML file with any of the settings below except --restore and --for-tests, named with underscores: max_keys
    /// = 1000. Flags and environment variables override it
    #[arg(long, value_name = "FILE", env = "TOLLKEEPER_CONFIG")]
    #[serde(skip)]
    pub(super) config: Option<PathBuf>,

    /// Policy file, or a directory whose *.toml files together form the policy [default: a built-in
    /// example]
    #[arg(long, value_name = "FILE|DIR", env = "TOLLKEEPER_POLICY")]
    pub policy: Option<PathBuf>,

    /// Listen here for the binary protocol. Like --resp, --http and --rls, it takes IP:PORT, a Unix
    /// socket as unix:/PATH, or both with a comma between them [default: 127.0.0.1:7440]
    #[arg(long, value_name = "ADDR", env = "TOLLKEEPER_LISTEN")]
    pub listen: Option<ListenAddress> = LISTEN.into(),

    /// Listen here for operators: the console, metrics, health checks and the JSON admin API
    /// [default: 127.0.0.1:7442]
    #[arg(long, value_name = "ADDR", env = "TOLLKEEPER_ADMIN", value_parser = parse_tcp_address)]
    #[serde(deserialize_with = "deserialize_tcp_address")]
    pub admin: Option<SocketAddr> = ADMIN,

    /// Listen here for Redis clients (limiters, CL.THROTTLE, TOLL.CHECK) [default: off]
    #[arg(long, value_name = "ADDR", env = "TOLLKEEPER_RESP")]
    pub resp: Option<ListenAddress>,

    /// File with the password that Redis clients must send [default: no password]
    #[arg(long, value_name = "FILE", env = "TOLLKEEPER_RESP_PASSWORD_FILE")]
    pub resp_password_file: Option<PathBuf>,

    /// Where Redis clients reach this node when they fail over [default: the --resp address; if
    /// that is 0.0.0.0, the host by which other nodes reach this one]
    #[arg(long, value_name = "HOST:PORT", env = "TOLLKEEPER_RESP_ADVERTISE")]
    pub(super) resp_advertise: Option<String>,

    /// Maximum memory for the keys of limiters that were written for Redis. Near it, new keys are
    /// refused [default: 1GB]
    #[arg(long, value_name = "SIZE", env = "TOLLKEEPER_RESP_MAX_BYTES")]
    pub(super) resp_max_bytes: Option<String>,

    /// The Lua scripts that Redis clients may load and run: all, none, or their SHA-1 hashes,
    /// separated by commas. The known scripts need no Lua and always work [default: all]
    #[arg(long, value_name = "SCRIPTS", env = "TOLLKEEPER_RESP_SCRIPTS")]
    pub(super) resp_scripts: Option<String> = "all".to_owned(),

    /// Listen here for checks over HTTP: JSON, and forward-auth for proxies [default: off]
    #[arg(long, value_name = "ADDR", env = "TOLLKEEPER_HTTP")]
    pub http: Option<ListenAddress>,

    /// Proxies that may call /v1/authorize, /v1/report and /v1/rate-limit, as addresses or networks:
    /// 10.0.0.0/8,::1. Those on a Unix socket always may [default: none]
    #[arg(long, value_name = "LIST", env = "TOLLKEEPER_HTTP_TRUSTED", value_delimiter = ',')]
    pub http_trusted: Option<Vec<String>> = Vec::new(),

    /// Headers in which those proxies send attributes and costs: team=X-Team,cost.tokens=X-Tokens.
    /// `X-Toll-*` names a header for each, such as X-Toll-Team and X-Toll-Cost. `method=`, `uri=` and
    /// `ip=` replace X-Forwarded-Method, -Uri and -For. The proxy must set or remove all of these, or
    /// its clients can choose them [default: no attributes but `ip`]
    #[arg(long, value_name = "LIST", env = "TOLLKEEPER_HTTP_HEADERS", value_delimiter = ',')]
    pub http_headers: Option<Vec<String>> = Vec::new(),

    /// How long --http may hold an answer for a limit with `delay`: 5s. Your gateways must wait longer
    /// than this, or they may let the request pass [default: none, so such requests are denied]
    #[arg(long, value_name = "DURATION", env = "TOLLKEEPER_HTTP_HOLD")]
    pub(super) http_hold: Option<String>,

    /// How long a check on --http or --resp waits for the cluster: 150ms. Then `when_unavailable` answers
    /// it. Your gateways must wait longer than this [default: none, so up to 3 s]
    #[arg(long, value_name = "DURATION", env = "TOLLKEEPER_ANSWER_WITHIN")]
    pub(super) answer_within: Option<String>,

    /// How long the `request_id` of a check, a report or a reservation is remembered [default: 10min]
    #[arg(long, value_name = "DURATION", env = "TOLLKEEPER_REQUEST_ID_TTL")]
    pub(super) request_id_ttl: Option<String>,

    /// How long the `request_id` of an adjustment is remembered [default: 7day]
    #[arg(long, value_name = "DURATION", env = "TOLLKEEPER_ADJUSTMENT_ID_TTL")]
    pub(super) adjustment_id_ttl: Option<String>,

    /// Host names by which clients may address --http and --admin: toll.example.com. Other names
    /// are refused, to keep web pages out. IP addresses, names without a dot, *.localhost,
    /// *.internal and *.cluster.local are always allowed. Health checks and /metrics take every
    /// name [default: none]
    #[arg(long, value_name = "LIST", env = "TOLLKEEPER_ALLOWED_HOSTS", value_delimiter = ',')]
    pub allowed_hosts: Option<Vec<String>> = Vec::new(),

    /// Listen here for Envoy's rate limit service v3 (gRPC), usually on port 8081
    /// [default: off]
    #[arg(long, value_name = "ADDR", env = "TOLLKEEPER_RLS")]
    pub rls: Option<ListenAddress>,

    /// Permissions of Unix sockets, in octal. Whoever may write to one needs no TLS or certificate
    /// [default: 660]
    #[arg(long, value_name = "MODE", env = "TOLLKEEPER_SOCKET_MODE")]
    #[serde(deserialize_with = "size::text_or_number")]
    pub(super) socket_mode: Option<String>,

    /// Group of Unix sockets, by name or number. The server's user must be a member [default: the
    /// server's group]
    #[arg(long, value_name = "GROUP", env = "TOLLKEEPER_SOCKET_GROUP")]
    #[serde(deserialize_with = "size::text_or_number")]
    pub socket_group: Option<String>,

    /// File with a token of at least 16 characters. Whoever sends it may do everything, at all
    /// ports. Anonymous clients can then change nothing at the admin address.
    /// `tollkeeper principal` makes tokens with fewer rights. An --insecure admin address that the
    /// network can reach never accepts changes from anonymous clients
    #[arg(long, value_name = "FILE", env = "TOLLKEEPER_ADMIN_TOKEN_FILE")]
    pub admin_token_file: Option<PathBuf>,

    /// Send a POST here when a subject has used the percentage of a quota that `notify` in the
    /// policy names
    #[arg(long, value_name = "URL", env = "TOLLKEEPER_WEBHOOK", hide_env_values = true)]
    pub webhook: Option<String>,

    /// File with the secret that signs webhooks, from `openssl rand -base64 32`
    #[arg(long, value_name = "FILE", env = "TOLLKEEPER_WEBHOOK_SECRET_FILE")]
    pub webhook_secret_file: Option<PathBuf>,

    /// Speak TLS with the certificate in this directory. It has the PEM files tls.crt and tls.key,
    /// and ca.crt: the CA of clients that may connect. `tollkeeper cert` makes it, and a Kubernetes
    /// secret for TLS has the same names. Changed files are used from the next connection on. On
    /// loopback addresses, clients may go on without TLS [default: no TLS]
    #[arg(long, value_name = "DIR", env = "TOLLKEEPER_TLS")]
    pub tls: Option<PathBuf>,

    /// Ports that accept clients without TLS or a certificate: binary, admin, resp, http, rls. By
    /// default only loopback addresses do. Use it only in a network where you trust everybody
    #[arg(long, value_name = "PORTS", env = "TOLLKEEPER_INSECURE", value_delimiter = ',')]
    pub insecure: Option<Vec<String>> = Vec::new(),

    /// Directory for everything that must survive a restart; created if missing [default: none, a
    /// restart loses all counters]
    #[arg(long, value_name = "DIR", env = "TOLLKEEPER_DATA")]
    pub data: Option<PathBuf>,

    /// For how many days this node keeps who was denied, in --data. 0 keeps nothing [default: 14]
    #[arg(long, value_name = "DAYS", env = "TOLLKEEPER_HISTORY_DAYS")]
    pub(super) history_days: Option<u64> = HISTORY_DAYS.into(),

    /// Maximum size of those denials on disk [default: 256MB]
    #[arg(long, value_name = "SIZE", env = "TOLLKEEPER_HISTORY_MAX_BYTES")]
    pub(super) history_max_bytes: Option<String>,

    /// Time between snapshots of a single node: 500ms, 60s, 5min. None is taken if there was no
    /// request; probes and scrapes of --admin do not count. A cluster node ignores this; see
    /// --log-max-bytes [default: 60s]
    #[arg(long, value_name = "DURATION", env = "TOLLKEEPER_SNAPSHOT_INTERVAL")]
    pub(super) snapshot_interval: Option<String>,

    /// Snapshot from which a single node starts. A cluster node refuses `previous`
    #[arg(long, value_name = "WHICH", value_enum, default_value = "latest")]
    #[serde(skip)]
    pub(super) restore: Option<StartSnapshot>,

    /// Let clients reset this server and move its clock, for the tests of an application. It needs
    /// loopback addresses, and no --data
    #[arg(long)]
    #[serde(skip)]
    pub(super) for_tests: bool,

    /// Maximum memory of this node: 512MB, 2GiB. Near it, `when_unavailable` answers for new keys, and
    /// known ones are still counted. In a cluster the smallest holds for all [default: a safe part of what the
    /// cgroup, ulimit and the machine allow]
    #[arg(long, value_name = "SIZE", env = "TOLLKEEPER_MAX_MEMORY")]
    #[serde(deserialize_with = "size::text_or_number")]
    pub(super) max_memory: Option<String>,

    /// Maximum number of counters in memory. Once it is reached, requests with new keys are decided
    /// by their limits' `when_unavailable` [default: 16777216]
    #[arg(long, value_name = "N", env = "TOLLKEEPER_MAX_KEYS")]
    pub(super) max_keys: Option<u64> = KEYS_MAX,

    /// Maximum number of connections to each of --listen, --resp, --http and --rls [default: 10000]
    #[arg(long, value_name = "N", env = "TOLLKEEPER_MAX_CONNECTIONS")]
    pub(super) max_connections: Option<u64> = CONNECTIONS_MAX,

    /// Maximum number of threads for each of --listen, --resp, --http and --rls [default: one per
    /// processor, or fewer with little memory]
    #[arg(long, value_name = "N", env = "TOLLKEEPER_WORKERS")]
    pub(super) workers: Option<usize>,

    /// Join the cluster of this name, whose nodes enforce limits together. Needs --node-id and
    /// --data. `tollkeeper cluster init` creates the cluster
    #[arg(long, value_name = "NAME", env = "TOLLKEEPER_CLUSTER", help_heading = "Cluster")]
    pub(super) cluster: Option<String>,

    /// Number of this node in the cluster, from 1. Never reuse the number of a removed node
    #[arg(long, value_name = "N", env = "TOLLKEEPER_NODE_ID", help_heading = "Cluster")]
    pub(super) node_id: Option<u64>,

    /// Listen here for the other nodes. They use the address given to `cluster init` or `cluster add`
    /// [default: 127.0.0.1:7441]
    #[arg(long, value_name = "ADDR", env = "TOLLKEEPER_PEER_LISTEN", value_parser = parse_tcp_address, help_heading = "Cluster")]
    #[serde(deserialize_with = "deserialize_tcp_address")]
    pub(super) peer_listen: Option<SocketAddr> = PEER_LISTEN,

    /// Whether nodes speak TLS with each other: off, accept or require. `accept` also takes nodes
    /// without TLS, so that a running cluster can move to it, one node after the other [default:
    /// require with --tls, otherwise off]
    #[arg(long, value_name = "WHEN", env = "TOLLKEEPER_PEER_TLS", help_heading = "Cluster")]
    pub(super) peer_tls: Option<String>,

    /// When this node confirms a log entry. `always`: once it is on disk. `os`, or a time such as
    /// `50ms`: once the operating system has it, to be on disk later; a power failure at a majority
    /// of nodes can then lose the latest charges. A node that loses power in these two modes may
    /// have forgotten votes, so it refuses to start: remove it, empty its data directory, and add
    /// it with a new --node-id [default: always]
    #[arg(long, value_name = "WHEN", env = "TOLLKEEPER_FSYNC", help_heading = "Cluster")]
    pub(super) fsync: Option<String>,

    /// The most disk space for the log: 500MB, 4GiB. The node takes snapshots and deletes old entries
    /// to stay below it. Three snapshots must fit beside it [default: 1GiB, or a quarter of a smaller
    /// disk]
    #[arg(long, value_name = "SIZE", env = "TOLLKEEPER_LOG_MAX_BYTES", help_heading = "Cluster")]
    pub(super) log_max_bytes: Option<String>,

    /// Keep the whole log, for `tollkeeper log inspect`. The disk fills up over time. Otherwise the
    /// node deletes the part of the log that a snapshot covers
    #[arg(long, env = "TOLLKEEPER_KEEP_LOG", help_heading = "Cluster")]
    pub(super) keep_log: bool,

    /// How patient this node is with the others, from 150ms to 30s. Raise it, to 1s for example, if
    /// nodes are in different regions or machines stall. A dead leader is replaced after three to four
    /// times this long [default: 150ms]
    #[arg(
        long,
        value_name = "DURATION",
        env = "TOLLKEEPER_ELECTION_TIMEOUT",
        help_heading = "Cluster"
    )]
    pub(super) election_timeout: Option<String>,

    /// When the share that a silent node may have admitted from memory counts as spent.
    /// `after-silence`: after 10 s, or longer with a longer --election-timeout. `on-restart`: only when
    /// that node starts again or is removed; for machines that can be suspended while their clock
    /// stands still [default: after-silence]
    #[arg(long, value_name = "WHEN", env = "TOLLKEEPER_WRITE_OFF", help_heading = "Cluster")]
    pub(super) write_off: Option<String>,

    /// When the leader answers Redis' commands and scripts: `committed`, or `early`, with which a
    /// failover may lose the last 100 ms of them. Set it at all nodes [default: committed]
    #[arg(long, value_name = "WHEN", env = "TOLLKEEPER_REDIS_REPLY", help_heading = "Cluster")]
    pub(super) redis_reply: Option<String>,

    /// Let a node that starts with an empty --data come back by itself, with the same --node-id, while
    /// the others have a majority. A node that is removed deletes its data, and waits to be added
    /// again. One whose log is damaged sets it aside, and comes back too. Set it at all nodes
    #[arg(long, env = "TOLLKEEPER_SELF_REPLACE", help_heading = "Cluster")]
    pub(super) self_replace: bool,

    /// The name of the client's certificate that may run `cluster init` at this node while it is empty.
    /// The admin token always may. It has no effect on an admin port on loopback [default: any
    /// certificate of the CA, unless there is an admin token]
    #[arg(long, value_name = "NAME", env = "TOLLKEEPER_INIT_BY", help_heading = "Cluster")]
    pub(super) init_by: Option<String>,

    /// Be a node of `tollkeeper demo`, which has this directory
    #[arg(long, value_name = "DIR", hide = true)]
    #[serde(skip)]
    pub(super) demo_directory: Option<PathBuf>,
}

/// The snapshot to start from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum StartSnapshot {
    /// The latest one
    Latest,
    /// The one before it; the latest is set aside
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
        let settings = DeTable::parse(text).and_then(|mut table| {
            for key in IGNORED_KEYS {
                table.get_mut().remove(key);
            }
            Self::deserialize(Deserializer::from(table))
        });
        settings.map_err(|mut error| {
            error.set_input(Some(text));
            ConfigError::File { name: name.to_owned(), message: error_message(&error) }
        })
    }

    /// Returns whether `text` is valid TOML with the top-level key `key`.
    pub fn has_key(text: &str, key: &str) -> bool {
        DeTable::parse(text).is_ok_and(|table| table.get_ref().contains_key(key))
    }
}

/// Keys that the error for an unknown key lists in a different order than `--help`, each with the
/// key that precedes it there. A new setting needs no entry.
const REORDERED_KEYS: [(&str, &str); 4] = [
    ("`history_days`", "`resp_max_bytes`"),
    ("`history_max_bytes`", "`history_days`"),
    ("`policy`", "`insecure`"),
    ("`keep_log`", "`fsync`"),
];

/// Formats `error`, applying `REORDERED_KEYS` to its list of expected keys.
fn error_message(error: &toml::de::Error) -> String {
    let unknown_key = error.message().strip_prefix("unknown field ");
    let Some((_, list)) = unknown_key.and_then(|rest| rest.rsplit_once("expected one of ")) else {
        return error.to_string();
    };
    let mut keys: Vec<&str> = list.split(", ").collect();
    for (key, previous) in REORDERED_KEYS {
        keys.retain(|other| *other != key);
        let index = keys.iter().position(|other| *other == previous);
        keys.insert(index.map_or(keys.len(), |index| index + 1), key);
    }
    error.to_string().replace(list, &keys.join(", "))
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

    #[test]
    fn the_error_for_an_unknown_key_keeps_its_order_of_keys() {
        let error = RawSettings::parse("f.toml", "unknown = 1").unwrap_err().to_string();
        for part in [
            "expected one of `listen`",
            "`resp_max_bytes`, `history_days`, `history_max_bytes`",
            "`insecure`, `policy`",
            "`fsync`, `keep_log`",
        ] {
            assert!(error.contains(part), "{part} is not in {error}");
        }
    }
}
