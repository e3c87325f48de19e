//! `tollkeeper serve`: runs the server. Parses its settings, and starts `node`.

use std::io::{IsTerminal, Write};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args, ValueEnum};
use tollkeeper_protocol::client::text_file;

use crate::config::{Config, ConfigError, PortAddress, RawSettings, tcp_address};
use crate::node::{self, ReadyNode, Restore};

use super::demo::orphans::end_with_demo;
use super::fail;
use super::legacy::{OldNames, warn_of_log_levels};
use super::next_steps::next_steps;

/// Why the flags and the config file give no settings.
#[derive(Debug, thiserror::Error)]
enum SettingsError {
    #[error("cannot read config {0}: {1}")]
    Read(PathBuf, std::io::Error),
    #[error("{0} is a policy, and --config takes the server's settings: write `--policy {0}`")]
    Policy(PathBuf),
    #[error(transparent)]
    Invalid(#[from] ConfigError),
}

/// Runs the server until SIGTERM or SIGINT. It then tells clients to leave, answers the requests it
/// has read, and exits 0 within 4 seconds. A second signal exits at once.
///
/// Without arguments, the server uses a built-in example policy, listens on loopback addresses
/// only, and keeps its counters in memory. With --data it writes snapshots to disk, and a restart
/// continues from there. It writes the last one when it stops, which adds to the 4 seconds. A crash
/// loses what was charged since the latest snapshot.
///
/// Exits 1 on a second signal, and 2 if it cannot start. A cluster node exits 3 if it cannot write
/// its log, 4 if its Raft ends with an error, and 5 if it must be replaced. Its log on stderr says
/// what to do; the other nodes continue.
///
/// `TOLLKEEPER_LOG` sets the log levels, for example `debug` or `info,openraft=debug`. The Raft library
/// is silent by default: the node itself logs who leads and which nodes answer.
#[derive(Args)]
pub(super) struct Serve {
    /// TOML file with any of the settings below except --restore and --for-tests, named with underscores: max_keys
    /// = 1000. Flags and environment variables override it
    #[arg(long, value_name = "FILE", env = "TOLLKEEPER_CONFIG")]
    config: Option<PathBuf>,
    /// Policy file, or a directory whose *.toml files together form the policy [default: a built-in
    /// example]
    #[arg(long, value_name = "FILE|DIR", env = "TOLLKEEPER_POLICY")]
    policy: Option<PathBuf>,
    /// Listen here for the binary protocol. Like --resp, --http and --rls, it takes IP:PORT, a Unix
    /// socket as unix:/PATH, or both with a comma between them [default: 127.0.0.1:7440]
    #[arg(long, value_name = "ADDR", env = "TOLLKEEPER_LISTEN")]
    listen: Option<PortAddress>,
    /// Listen here for operators: the console, metrics, health checks and the JSON admin API
    /// [default: 127.0.0.1:7442]
    #[arg(long, value_name = "ADDR", env = "TOLLKEEPER_ADMIN", value_parser = tcp_address)]
    admin: Option<SocketAddr>,
    /// Listen here for Redis clients (limiters, CL.THROTTLE, TOLL.CHECK) [default: off]
    #[arg(long, value_name = "ADDR", env = "TOLLKEEPER_RESP")]
    resp: Option<PortAddress>,
    /// File with the password that Redis clients must send [default: no password]
    #[arg(long, value_name = "FILE", env = "TOLLKEEPER_RESP_PASSWORD_FILE")]
    resp_password_file: Option<PathBuf>,
    /// Where Redis clients reach this node when they fail over [default: the --resp address; if
    /// that is 0.0.0.0, the host by which other nodes reach this one]
    #[arg(long, value_name = "HOST:PORT", env = "TOLLKEEPER_RESP_ADVERTISE")]
    resp_advertise: Option<String>,
    /// Maximum memory for the keys of limiters that were written for Redis. Near it, new keys are
    /// refused [default: 1GB]
    #[arg(long, value_name = "SIZE", env = "TOLLKEEPER_RESP_MAX_BYTES")]
    resp_max_bytes: Option<String>,
    /// The Lua scripts that Redis clients may load and run: all, none, or their SHA-1 hashes,
    /// separated by commas. The known scripts need no Lua and always work [default: all]
    #[arg(long, value_name = "SCRIPTS", env = "TOLLKEEPER_RESP_SCRIPTS")]
    resp_scripts: Option<String>,
    /// Listen here for checks over HTTP: JSON, and forward-auth for proxies [default: off]
    #[arg(long, value_name = "ADDR", env = "TOLLKEEPER_HTTP")]
    http: Option<PortAddress>,
    /// Proxies that may call /v1/authorize, /v1/report and /v1/rate-limit, as addresses or networks:
    /// 10.0.0.0/8,::1. Those on a Unix socket always may [default: none]
    #[arg(long, value_name = "LIST", env = "TOLLKEEPER_HTTP_TRUSTED", value_delimiter = ',')]
    http_trusted: Option<Vec<String>>,
    /// Headers in which those proxies send attributes and costs: team=X-Team,cost.tokens=X-Tokens.
    /// `X-Toll-*` names a header for each, such as X-Toll-Team and X-Toll-Cost. `method=`, `uri=` and
    /// `ip=` replace X-Forwarded-Method, -Uri and -For. The proxy must set or remove all of these, or
    /// its clients can choose them [default: no attributes but `ip`]
    #[arg(long, value_name = "LIST", env = "TOLLKEEPER_HTTP_HEADERS", value_delimiter = ',')]
    http_headers: Option<Vec<String>>,
    /// How long --http may hold an answer for a limit with `delay`: 5s. Your gateways must wait longer
    /// than this, or they may let the request pass [default: none, so such requests are denied]
    #[arg(long, value_name = "DURATION", env = "TOLLKEEPER_HTTP_HOLD")]
    http_hold: Option<String>,
    /// How long a check on --http or --resp waits for the cluster: 150ms. Then `when_unavailable` answers
    /// it. Your gateways must wait longer than this [default: none, so up to 3 s]
    #[arg(long, value_name = "DURATION", env = "TOLLKEEPER_ANSWER_WITHIN")]
    answer_within: Option<String>,
    /// How long the `request_id` of a check, a report or a reservation is remembered [default: 10min]
    #[arg(long, value_name = "DURATION", env = "TOLLKEEPER_REQUEST_ID_TTL")]
    request_id_ttl: Option<String>,
    /// How long the `request_id` of an adjustment is remembered [default: 7day]
    #[arg(long, value_name = "DURATION", env = "TOLLKEEPER_ADJUSTMENT_ID_TTL")]
    adjustment_id_ttl: Option<String>,
    /// Host names by which clients may address --http and --admin: toll.example.com. Other names
    /// are refused, to keep web pages out. IP addresses, names without a dot, *.localhost,
    /// *.internal and *.cluster.local are always allowed. Health checks and /metrics take every
    /// name [default: none]
    #[arg(long, value_name = "LIST", env = "TOLLKEEPER_ALLOWED_HOSTS", value_delimiter = ',')]
    allowed_hosts: Option<Vec<String>>,
    /// Listen here for Envoy's rate limit service v3 (gRPC), usually on port 8081
    /// [default: off]
    #[arg(long, value_name = "ADDR", env = "TOLLKEEPER_RLS")]
    rls: Option<PortAddress>,
    /// Permissions of Unix sockets, in octal. Whoever may write to one needs no TLS or certificate
    /// [default: 660]
    #[arg(long, value_name = "MODE", env = "TOLLKEEPER_SOCKET_MODE")]
    socket_mode: Option<String>,
    /// Group of Unix sockets, by name or number. The server's user must be a member [default: the
    /// server's group]
    #[arg(long, value_name = "GROUP", env = "TOLLKEEPER_SOCKET_GROUP")]
    socket_group: Option<String>,
    /// File with a token of at least 16 characters. Whoever sends it may do everything, at all
    /// ports. Anonymous clients can then change nothing at the admin address.
    /// `tollkeeper principal` makes tokens with fewer rights. An --insecure admin address that the
    /// network can reach never accepts changes from anonymous clients
    #[arg(long, value_name = "FILE", env = "TOLLKEEPER_ADMIN_TOKEN_FILE")]
    admin_token_file: Option<PathBuf>,
    /// Send a POST here when a subject has used the percentage of a quota that `notify` in the
    /// policy names
    #[arg(long, value_name = "URL", env = "TOLLKEEPER_WEBHOOK", hide_env_values = true)]
    webhook: Option<String>,
    /// File with the secret that signs webhooks, from `openssl rand -base64 32`
    #[arg(long, value_name = "FILE", env = "TOLLKEEPER_WEBHOOK_SECRET_FILE")]
    webhook_secret_file: Option<PathBuf>,
    /// Speak TLS with the certificate in this directory. It has the PEM files tls.crt and tls.key,
    /// and ca.crt: the CA of clients that may connect. `tollkeeper cert` makes it, and a Kubernetes
    /// secret for TLS has the same names. Changed files are used from the next connection on. On
    /// loopback addresses, clients may go on without TLS [default: no TLS]
    #[arg(long, value_name = "DIR", env = "TOLLKEEPER_TLS")]
    tls: Option<PathBuf>,
    /// Ports that accept clients without TLS or a certificate: binary, admin, resp, http, rls. By
    /// default only loopback addresses do. Use it only in a network where you trust everybody
    #[arg(long, value_name = "PORTS", env = "TOLLKEEPER_INSECURE", value_delimiter = ',')]
    insecure: Option<Vec<String>>,
    /// Directory for everything that must survive a restart; created if missing [default: none, a
    /// restart loses all counters]
    #[arg(long, value_name = "DIR", env = "TOLLKEEPER_DATA")]
    data: Option<PathBuf>,
    /// For how many days this node keeps who was denied, in --data. 0 keeps nothing [default: 14]
    #[arg(long, value_name = "DAYS", env = "TOLLKEEPER_HISTORY_DAYS")]
    history_days: Option<u64>,
    /// Maximum size of those denials on disk [default: 256MB]
    #[arg(long, value_name = "SIZE", env = "TOLLKEEPER_HISTORY_MAX_BYTES")]
    history_max_bytes: Option<String>,
    /// Time between snapshots of a single node: 500ms, 60s, 5min. None is taken if there was no
    /// request; probes and scrapes of --admin do not count. A cluster node ignores this; see
    /// --log-max-bytes [default: 60s]
    #[arg(long, value_name = "DURATION", env = "TOLLKEEPER_SNAPSHOT_INTERVAL")]
    snapshot_interval: Option<String>,
    /// Snapshot from which a single node starts. A cluster node refuses `previous`
    #[arg(long, value_name = "WHICH", value_enum, default_value_t = Which::Latest)]
    restore: Which,
    /// Let clients reset this server and move its clock, for the tests of an application. It needs
    /// loopback addresses, and no --data
    #[arg(long)]
    for_tests: bool,
    /// Maximum memory of this node: 512MB, 2GiB. Near it, `when_unavailable` answers for new keys, and
    /// known ones are still counted. In a cluster the smallest holds for all [default: a safe part of what the
    /// cgroup, ulimit and the machine allow]
    #[arg(long, value_name = "SIZE", env = "TOLLKEEPER_MAX_MEMORY")]
    max_memory: Option<String>,
    /// Maximum number of counters in memory. Once it is reached, requests with new keys are decided
    /// by their limits' `when_unavailable` [default: 16777216]
    #[arg(long, value_name = "N", env = "TOLLKEEPER_MAX_KEYS")]
    max_keys: Option<u64>,
    /// Maximum number of connections to each of --listen, --resp, --http and --rls [default: 10000]
    #[arg(long, value_name = "N", env = "TOLLKEEPER_MAX_CONNECTIONS")]
    max_connections: Option<u64>,
    /// Maximum number of threads for each of --listen, --resp, --http and --rls [default: one per
    /// processor, or fewer with little memory]
    #[arg(long, value_name = "N", env = "TOLLKEEPER_WORKERS")]
    workers: Option<usize>,
    /// Join the cluster of this name, whose nodes enforce limits together. Needs --node-id and
    /// --data. `tollkeeper cluster init` creates the cluster
    #[arg(long, value_name = "NAME", env = "TOLLKEEPER_CLUSTER", help_heading = "Cluster")]
    cluster: Option<String>,
    /// Number of this node in the cluster, from 1. Never reuse the number of a removed node
    #[arg(long, value_name = "N", env = "TOLLKEEPER_NODE_ID", help_heading = "Cluster")]
    node_id: Option<u64>,
    /// Listen here for the other nodes. They use the address given to `cluster init` or `cluster add`
    /// [default: 127.0.0.1:7441]
    #[arg(long, value_name = "ADDR", env = "TOLLKEEPER_PEER_LISTEN", value_parser = tcp_address, help_heading = "Cluster")]
    peer_listen: Option<SocketAddr>,
    /// Whether nodes speak TLS with each other: off, accept or require. `accept` also takes nodes
    /// without TLS, so that a running cluster can move to it, one node after the other [default:
    /// require with --tls, otherwise off]
    #[arg(long, value_name = "WHEN", env = "TOLLKEEPER_PEER_TLS", help_heading = "Cluster")]
    peer_tls: Option<String>,
    /// When this node confirms a log entry. `always`: once it is on disk. `os`, or a time such as
    /// `50ms`: once the operating system has it, to be on disk later; a power failure at a majority
    /// of nodes can then lose the latest charges. A node that loses power in these two modes may
    /// have forgotten votes, so it refuses to start: remove it, empty its data directory, and add
    /// it with a new --node-id [default: always]
    #[arg(long, value_name = "WHEN", env = "TOLLKEEPER_FSYNC", help_heading = "Cluster")]
    fsync: Option<String>,
    /// The most disk space for the log: 500MB, 4GiB. The node takes snapshots and deletes old entries
    /// to stay below it. Three snapshots must fit beside it [default: 1GiB, or a quarter of a smaller
    /// disk]
    #[arg(long, value_name = "SIZE", env = "TOLLKEEPER_LOG_MAX_BYTES", help_heading = "Cluster")]
    log_max_bytes: Option<String>,
    /// Keep the whole log, for `tollkeeper log inspect`. The disk fills up over time. Otherwise the
    /// node deletes the part of the log that a snapshot covers
    #[arg(long, env = "TOLLKEEPER_KEEP_LOG", help_heading = "Cluster")]
    keep_log: bool,
    /// How patient this node is with the others, from 150ms to 30s. Raise it, to 1s for example, if
    /// nodes are in different regions or machines stall. A dead leader is replaced after three to four
    /// times this long [default: 150ms]
    #[arg(
        long,
        value_name = "DURATION",
        env = "TOLLKEEPER_ELECTION_TIMEOUT",
        help_heading = "Cluster"
    )]
    election_timeout: Option<String>,
    /// When the share that a silent node may have admitted from memory counts as spent.
    /// `after-silence`: after 10 s, or longer with a longer --election-timeout. `on-restart`: only when
    /// that node starts again or is removed; for machines that can be suspended while their clock
    /// stands still [default: after-silence]
    #[arg(long, value_name = "WHEN", env = "TOLLKEEPER_WRITE_OFF", help_heading = "Cluster")]
    write_off: Option<String>,
    /// When the leader answers Redis' commands and scripts: `committed`, or `early`, with which a
    /// failover may lose the last 100 ms of them. Set it at all nodes [default: committed]
    #[arg(long, value_name = "WHEN", env = "TOLLKEEPER_REDIS_REPLY", help_heading = "Cluster")]
    redis_reply: Option<String>,
    /// Let a node that starts with an empty --data come back by itself, with the same --node-id, while
    /// the others have a majority. A node that is removed deletes its data, and waits to be added
    /// again. One whose log is damaged sets it aside, and comes back too. Set it at all nodes
    #[arg(long, env = "TOLLKEEPER_SELF_REPLACE", help_heading = "Cluster")]
    self_replace: bool,
    /// The name of the client's certificate that may run `cluster init` at this node while it is empty.
    /// The admin token always may. It has no effect on an admin port on loopback [default: any
    /// certificate of the CA, unless there is an admin token]
    #[arg(long, value_name = "NAME", env = "TOLLKEEPER_INIT_BY", help_heading = "Cluster")]
    init_by: Option<String>,
    /// Be a node of `tollkeeper demo`, which has this directory
    #[arg(long, value_name = "DIR", hide = true)]
    demo_directory: Option<PathBuf>,
}

/// The snapshot to start from.
#[derive(Clone, Copy, ValueEnum)]
enum Which {
    /// The latest one
    Latest,
    /// The one before it; the latest is set aside
    Previous,
}

impl Serve {
    pub(super) fn run(self, old_names: OldNames) -> ExitCode {
        if let Some(directory) = &self.demo_directory {
            end_with_demo(directory.clone());
        }

        log_to_stderr();
        let config = match self.config(old_names) {
            Ok(config) => config,
            Err(error) => return fail(&error.to_string()),
        };

        let restore = match self.restore {
            Which::Latest => Restore::Latest,
            Which::Previous => Restore::Previous,
        };
        match node::run(&config, restore, announce) {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => fail(&error.to_string()),
        }
    }

    fn config(&self, old_names: OldNames) -> Result<Config, SettingsError> {
        let mut text = String::new();
        let file = match &self.config {
            None => RawSettings::default(),
            Some(path) => {
                let name = path.display().to_string();
                text = text_file::read(path)
                    .map_err(|error| SettingsError::Read(path.clone(), error))?;
                if RawSettings::has_key(&text, "api") {
                    return Err(SettingsError::Policy(path.clone()));
                }
                RawSettings::parse(&name, &text)?
            }
        };
        old_names.warn(&text);

        let config = Config::resolve(self.flags(), file);
        let config = if self.for_tests { config.and_then(Config::for_tests) } else { config };
        Ok(config?)
    }

    /// The settings that flags and variables give.
    fn flags(&self) -> RawSettings {
        RawSettings {
            listen: self.listen.clone(),
            admin: self.admin,
            resp: self.resp.clone(),
            resp_password_file: self.resp_password_file.clone(),
            resp_advertise: self.resp_advertise.clone(),
            resp_max_bytes: self.resp_max_bytes.clone(),
            history_days: self.history_days,
            history_max_bytes: self.history_max_bytes.clone(),
            resp_scripts: self.resp_scripts.clone(),
            webhook: self.webhook.clone(),
            webhook_secret_file: self.webhook_secret_file.clone(),
            http: self.http.clone(),
            http_hold: self.http_hold.clone(),
            answer_within: self.answer_within.clone(),
            request_id_ttl: self.request_id_ttl.clone(),
            adjustment_id_ttl: self.adjustment_id_ttl.clone(),
            http_trusted: self.http_trusted.clone(),
            http_headers: self.http_headers.clone(),
            allowed_hosts: self.allowed_hosts.clone(),
            rls: self.rls.clone(),
            socket_mode: self.socket_mode.clone(),
            socket_group: self.socket_group.clone(),
            admin_token_file: self.admin_token_file.clone(),
            tls: self.tls.clone(),
            insecure: self.insecure.clone(),
            policy: self.policy.clone(),
            data: self.data.clone(),
            snapshot_interval: self.snapshot_interval.clone(),
            max_memory: self.max_memory.clone(),
            max_keys: self.max_keys,
            max_connections: self.max_connections,
            workers: self.workers,
            cluster: self.cluster.clone(),
            node_id: self.node_id,
            peer_listen: self.peer_listen,
            peer_tls: self.peer_tls.clone(),
            fsync: self.fsync.clone(),
            log_max_bytes: self.log_max_bytes.clone(),
            keep_log: self.keep_log.then_some(true),
            election_timeout: self.election_timeout.clone(),
            write_off: self.write_off.clone(),
            redis_reply: self.redis_reply.clone(),
            self_replace: self.self_replace.then_some(true),
            init_by: self.init_by.clone(),
        }
    }
}

/// Says that the node serves. Scripts get exactly one line.
fn announce(node: &ReadyNode) {
    let mut stdout = std::io::stdout().lock();
    let mut text = format!("{}\n", node.line);
    if node.runs_built_in_policy && stdout.is_terminal() {
        text.push_str(&next_steps(node));
    }

    // A closed stdout must not stop the server.
    let _ = stdout.write_all(text.as_bytes());
    let _ = stdout.flush();
}

/// Logs to stderr: text on a terminal, JSON lines elsewhere. `TOLLKEEPER_LOG` says how much.
fn log_to_stderr() {
    use tracing_subscriber::filter::{LevelFilter, Targets};
    use tracing_subscriber::prelude::*;

    use super::log_format::{JsonLines, TextFields};

    let text = std::env::var("TOLLKEEPER_LOG").ok();
    let given = text.as_ref().and_then(|text| text.parse::<Targets>().ok());
    let invalid = text.filter(|_| given.is_none());
    let levels = given.unwrap_or_else(|| {
        Targets::new().with_default(LevelFilter::INFO).with_target("openraft", LevelFilter::OFF)
    });

    let registry = tracing_subscriber::registry().with(levels);
    let lines = tracing_subscriber::fmt::layer();
    if std::io::stderr().is_terminal() {
        registry.with(lines.fmt_fields(TextFields).with_writer(std::io::stderr)).init();
    } else {
        registry.with(lines.json().with_writer(|| JsonLines(std::io::stderr()))).init();
    }

    if let Some(text) = invalid {
        warn_of_log_levels(&text);
    }
}
