//! The settings of a node, validated. Each comes from the first of these that has it: a flag, a
//! `TOLLKEEPER_*` environment variable, the config file, the default.

mod address;
mod defaults;
mod error;
mod legacy;
mod network;
mod raw;
mod size;

use std::net::SocketAddr;
use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::time::Duration;

use tollkeeper_engine::session::IdLifetimes;
use tollkeeper_policy::AllowedScripts;

pub use address::{AddressError, PortAddress, tcp_address};
pub use defaults::{
    ADMIN, CLUSTER_NAME_BYTES_MAX, CONNECTIONS_MAX, DRAIN_GRACE, ELECTION_TIMEOUT,
    ELECTION_TIMEOUT_MAX, KEYS_MAX, KEYS_MAX_HIGHEST, LISTEN, LOG_BYTES_MAX, LOG_BYTES_MAX_LOWEST,
    PEER_LISTEN, RESP_BYTES_MAX, SNAPSHOT_INTERVAL, SNAPSHOT_INTERVAL_MAX, SNAPSHOT_INTERVAL_MIN,
    WORKERS_MAX,
};
pub use error::ConfigError;
pub use legacy::IGNORED_KEYS;
pub use network::ClientPort;
pub use raw::{RawSettings, host_and_port};

/// The settings of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// Address of the binary frontend.
    pub listen: PortAddress,
    /// Address of the admin frontend.
    pub admin: SocketAddr,
    /// Address of the Redis frontend. `None`: it is not opened.
    pub resp: Option<PortAddress>,
    /// File with the password that Redis clients must give.
    pub resp_password_file: Option<PathBuf>,
    /// The host and port that this node advertises to Redis clients.
    pub resp_advertise: Option<(String, u16)>,
    /// The most memory for the keys of Redis clients.
    pub resp_bytes_max: u64,
    /// For how many days denials are kept. 0: they are not.
    pub history_days: u32,
    /// The most bytes of those denials on disk.
    pub history_bytes_max: u64,
    /// The Lua scripts that Redis clients may load and run.
    pub resp_scripts: AllowedScripts,
    /// Address of the HTTP frontend. `None`: it is not opened.
    pub http: Option<PortAddress>,
    /// Addresses and networks of the proxies that may say, by HTTP headers, where a request came
    /// from.
    pub http_trusted: Vec<String>,
    /// The longest that the HTTP port holds an answer. `None`: it holds none.
    pub http_hold: Option<Duration>,
    /// How long checks on the HTTP and Redis ports wait for the cluster. `None`: for as long as it may answer.
    pub answer_within: Option<Duration>,
    /// How long request ids are remembered.
    pub id_lifetimes: IdLifetimes,
    /// The headers in which proxies describe a request, each as `what=Header`.
    pub http_headers: Vec<String>,
    /// Names by which clients may address the HTTP and admin frontends, besides addresses and
    /// private names.
    pub allowed_hosts: Vec<String>,
    /// Address of the Envoy frontend. `None`: it is not opened.
    pub rls: Option<PortAddress>,
    /// The permissions of the files of Unix sockets.
    pub socket_mode: u32,
    /// Their group, by name or number. `None`: the one that a new file gets.
    pub socket_group: Option<String>,
    /// File with a token that gives all rights, at all ports.
    pub admin_token_file: Option<PathBuf>,
    /// The URL to which the notices of the policy's `notify` are sent.
    pub webhook: Option<String>,
    /// File with the secret that signs them.
    pub webhook_secret_file: Option<PathBuf>,
    /// Directory with the server's certificate and key, and the CA of its clients. `None`: no TLS.
    pub tls: Option<PathBuf>,
    /// Ports that take clients without TLS and certificate, although the network can reach them.
    pub insecure: Vec<String>,
    /// The policy file, or a directory of policy files. `None`: the built-in example.
    pub policy: Option<PathBuf>,
    /// The data directory. `None`: counters are only in memory, and a restart forgets them.
    pub data: Option<PathBuf>,
    /// How often a snapshot is written.
    pub snapshot_interval: Duration,
    /// The most memory of the node. `None`: a safe part of what the system allows.
    pub memory_max: Option<u64>,
    /// The most counters in the table.
    pub keys_max: u64,
    /// Threads of each frontend. The admin frontend has one.
    pub workers: NonZeroUsize,
    /// Whether that is the default, which a node with little memory lowers.
    pub has_default_workers: bool,
    /// The most connections of each frontend. The admin frontend has a maximum of its own.
    pub connections_max: u64,
    /// How long clients have to finish and disconnect at shutdown.
    pub drain_grace: Duration,
    /// Settings for the cluster. `None`: the node runs alone.
    pub cluster: Option<ClusterConfig>,
    /// Whether clients may reset the node and move its clock.
    pub is_for_tests: bool,
}

/// The settings of a cluster's node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterConfig {
    /// The cluster's name. Nodes refuse connections from a cluster with another name.
    pub name: String,
    /// The node's id, from 1. The id of a removed node must not be used again.
    pub node_id: u64,
    /// Address on which the node listens for other nodes.
    pub peer_listen: SocketAddr,
    /// Whether the nodes speak TLS with each other.
    pub peer_tls: PeerTls,
    /// When a node acknowledges a log entry.
    pub fsync: Fsync,
    /// Whether the log is never purged.
    pub keeps_log: bool,
    /// The maximum size of the log. `None`: it depends on the size of the disk.
    pub log_bytes_max: Option<u64>,
    /// The shortest election timeout. The node's other waits for its peers follow from it.
    pub election_timeout: Duration,
    /// When the share of a silent node counts as spent.
    pub write_off: WriteOff,
    /// Whether the leader answers Redis clients before the log has committed their writes.
    pub replies_early: bool,
    /// Whether a node that has lost its data comes back by itself.
    pub self_replaces: bool,
    /// The name of the certificate that may create a cluster on the node while it is empty.
    pub init_by: Option<String>,
}

/// When the share that a silent node may have admitted from memory counts as spent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum WriteOff {
    /// Once the node has been silent for some time.
    #[default]
    AfterSilence,
    /// Only when the node starts again or is removed.
    OnRestart,
}

impl WriteOff {
    fn parse(text: Option<&str>) -> Result<Self, ConfigError> {
        match text {
            None | Some("after-silence") => Ok(Self::AfterSilence),
            Some("on-restart") => Ok(Self::OnRestart),
            Some(found) => {
                Err(ConfigError::value("write-off", "after-silence or on-restart", found))
            }
        }
    }
}

/// Whether the nodes of a cluster speak TLS with each other.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PeerTls {
    /// No TLS.
    #[default]
    Off,
    /// TLS with the nodes that support it, and plain TCP with the others.
    Accept,
    /// Only TLS. A node without a certificate is refused.
    Require,
}

/// When a node acknowledges a log entry to the leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Fsync {
    /// When the entry is on disk.
    #[default]
    Always,
    /// When the operating system has the entry. The log is synced to disk at this interval.
    Interval(Duration),
    /// When the operating system has the entry. The log is never synced explicitly.
    Os,
}

impl PeerTls {
    fn resolve(
        flags: &RawSettings,
        file: &RawSettings,
        peer_listen: SocketAddr,
    ) -> Result<Self, ConfigError> {
        let has_tls = flags.tls.is_some() || file.tls.is_some();
        let peer_tls = match flags.peer_tls.as_deref().or(file.peer_tls.as_deref()) {
            None if has_tls => PeerTls::Require,
            None | Some("off") => PeerTls::Off,
            Some("accept") if has_tls => PeerTls::Accept,
            Some("require") if has_tls => PeerTls::Require,
            Some("accept" | "require") => {
                return Err(ConfigError::PeerTlsWithoutTls);
            }
            Some(found) => {
                return Err(ConfigError::value("peer-tls", "off, accept or require", found));
            }
        };

        if peer_tls == PeerTls::Off && has_tls && !peer_listen.ip().is_loopback() {
            return Err(ConfigError::PeerTlsOff(peer_listen));
        }
        Ok(peer_tls)
    }
}

impl ClusterConfig {
    fn resolve(flags: &RawSettings, file: &RawSettings) -> Result<Option<Self>, ConfigError> {
        let text =
            |flags: &Option<String>, file: &Option<String>| flags.clone().or_else(|| file.clone());
        let replies_early = match text(&flags.redis_reply, &file.redis_reply).as_deref() {
            None | Some("committed") => false,
            Some("early") => true,
            Some(found) => {
                return Err(ConfigError::value("redis-reply", "committed or early", found));
            }
        };
        let name = text(&flags.cluster, &file.cluster);
        let node_id = flags.node_id.or(file.node_id);
        let Some(name) = name else {
            return match node_id {
                Some(_) => Err(ConfigError::NodeIdWithoutCluster),
                None => Ok(None),
            };
        };
        if name.is_empty() || name.len() > CLUSTER_NAME_BYTES_MAX {
            return Err(ConfigError::ClusterNameLength(name.len()));
        }
        let node_id = node_id.ok_or(ConfigError::ClusterWithoutNodeId)?;
        raw::in_range("node-id", node_id, 1, u64::from(u32::MAX))?;

        let peer_listen = flags.peer_listen.or(file.peer_listen).unwrap_or(PEER_LISTEN);
        let fsync = match text(&flags.fsync, &file.fsync).as_deref() {
            None | Some("always") => Fsync::Always,
            Some("os") => Fsync::Os,
            Some(interval) => Fsync::Interval(raw::fsync_interval(interval)?),
        };
        let peer_tls = PeerTls::resolve(flags, file, peer_listen)?;

        let keeps_log = flags.keep_log.or(file.keep_log).unwrap_or_default();
        let log_bytes_max = text(&flags.log_max_bytes, &file.log_max_bytes);
        let log_bytes_max = log_bytes_max.as_deref().map(raw::log_bytes_max).transpose()?;
        if keeps_log && log_bytes_max.is_some() {
            return Err(ConfigError::KeptLogWithMaximum);
        }
        let election_timeout = text(&flags.election_timeout, &file.election_timeout);
        let election_timeout =
            election_timeout.as_deref().map_or(Ok(ELECTION_TIMEOUT), raw::election_timeout)?;
        let write_off = WriteOff::parse(text(&flags.write_off, &file.write_off).as_deref())?;
        Ok(Some(Self {
            name,
            node_id,
            peer_listen,
            peer_tls,
            fsync,
            keeps_log,
            log_bytes_max,
            election_timeout,
            write_off,
            replies_early,
            self_replaces: flags.self_replace.or(file.self_replace).unwrap_or_default(),
            init_by: text(&flags.init_by, &file.init_by).map(raw::init_by).transpose()?,
        }))
    }
}

impl Config {
    /// Combines the settings from flags and environment with those from the config file and the
    /// defaults.
    ///
    /// # Errors
    /// If a value is out of range, or a setting needs another one that is missing.
    pub fn resolve(flags: RawSettings, file: RawSettings) -> Result<Self, ConfigError> {
        let id_lifetimes = raw::id_lifetimes(&flags, &file)?;
        let cluster = ClusterConfig::resolve(&flags, &file)?;
        let keys_max = flags.max_keys.or(file.max_keys).unwrap_or(KEYS_MAX);
        raw::in_range("max-keys", keys_max, 1, KEYS_MAX_HIGHEST)?;
        let snapshot_interval = match flags.snapshot_interval.or(file.snapshot_interval) {
            None => SNAPSHOT_INTERVAL,
            Some(text) => raw::snapshot_interval(&text)?,
        };
        let connections_max =
            flags.max_connections.or(file.max_connections).unwrap_or(CONNECTIONS_MAX);
        raw::in_range("max-connections", connections_max, 1, 1_000_000)?;
        let workers = raw::workers(flags.workers.or(file.workers))?;
        let data = flags.data.or(file.data);
        if cluster.is_some() && data.is_none() {
            return Err(ConfigError::ClusterWithoutData);
        }
        let resp_advertise = flags.resp_advertise.or(file.resp_advertise);
        let resp_bytes_max = flags.resp_max_bytes.or(file.resp_max_bytes);
        let resp_scripts = flags.resp_scripts.or(file.resp_scripts);
        let memory_max = flags.max_memory.or(file.max_memory);
        let config = Self {
            listen: flags.listen.or(file.listen).unwrap_or(LISTEN.into()),
            admin: flags.admin.or(file.admin).unwrap_or(ADMIN),
            resp: flags.resp.or(file.resp),
            resp_advertise: resp_advertise.as_deref().map(raw::resp_advertise).transpose()?,
            resp_bytes_max: resp_bytes_max
                .as_deref()
                .map_or(Ok(RESP_BYTES_MAX), raw::resp_bytes_max)?,
            history_days: raw::history_days(flags.history_days.or(file.history_days))?,
            history_bytes_max: raw::history_bytes_max(
                flags.history_max_bytes.or(file.history_max_bytes),
            )?,
            resp_scripts: raw::resp_scripts(resp_scripts.as_deref().unwrap_or("all"))?,
            resp_password_file: flags.resp_password_file.or(file.resp_password_file),
            webhook: flags.webhook.or(file.webhook),
            webhook_secret_file: flags.webhook_secret_file.or(file.webhook_secret_file),
            http: flags.http.or(file.http),
            http_hold: raw::wait("http-hold", flags.http_hold.or(file.http_hold))?,
            answer_within: raw::wait("answer-within", flags.answer_within.or(file.answer_within))?,
            id_lifetimes,
            http_trusted: flags.http_trusted.or(file.http_trusted).unwrap_or_default(),
            http_headers: flags.http_headers.or(file.http_headers).unwrap_or_default(),
            allowed_hosts: flags.allowed_hosts.or(file.allowed_hosts).unwrap_or_default(),
            rls: flags.rls.or(file.rls),
            socket_mode: raw::socket_mode(flags.socket_mode.or(file.socket_mode))?,
            socket_group: flags.socket_group.or(file.socket_group),
            admin_token_file: flags.admin_token_file.or(file.admin_token_file),
            tls: flags.tls.or(file.tls),
            insecure: flags.insecure.or(file.insecure).unwrap_or_default(),
            policy: flags.policy.or(file.policy),
            data,
            snapshot_interval,
            memory_max: memory_max.as_deref().map(raw::memory_max).transpose()?,
            keys_max,
            workers,
            has_default_workers: flags.workers.or(file.workers).is_none(),
            connections_max,
            drain_grace: DRAIN_GRACE,
            cluster,
            is_for_tests: false,
        };
        config.check_sockets()?;
        config.check_ports()?;
        Ok(config)
    }

    /// The same for a server that tests may reset.
    ///
    /// # Errors
    /// It could be one that serves real clients.
    pub fn for_tests(self) -> Result<Self, ConfigError> {
        if self.data.is_some() || self.ports().any(|port| !port.address.is_local()) {
            return Err(ConfigError::UnfitForTests);
        }
        Ok(Self { is_for_tests: true, ..self })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_win_over_the_file_and_the_file_over_defaults() {
        let file =
            RawSettings::parse("f.toml", "max_keys = 5\nlisten = \"127.0.0.1:1\"\n").unwrap();
        let flags = RawSettings { max_keys: Some(7), ..RawSettings::default() };
        let config = Config::resolve(flags, file).unwrap();
        assert_eq!((config.keys_max, config.listen.tcp.unwrap().port()), (7, 1));
        assert_eq!(config.admin, ADMIN);
    }

    #[test]
    fn frontends_without_an_address_are_not_opened() {
        let config = Config::resolve(RawSettings::default(), RawSettings::default()).unwrap();
        assert_eq!((config.resp, config.http, config.rls), (None, None, None));
        assert_eq!(config.http_trusted.len(), 0);
        let text = "resp = \"127.0.0.1:6379\"\nhttp = \"[::1]:7443\"\nrls = \"[::1]:8081\"\n\
                    http_trusted = [\"10.0.0.0/8\"]\nhttp_headers = [\"team=X-Team\"]\n";
        let config =
            Config::resolve(RawSettings::default(), RawSettings::parse("f.toml", text).unwrap())
                .unwrap();
        assert_eq!(config.resp.map(|address| address.tcp.unwrap().port()), Some(6379));
        assert_eq!(config.http.map(|address| address.tcp.unwrap().port()), Some(7443));
        assert_eq!(config.rls.map(|address| address.tcp.unwrap().port()), Some(8081));
        assert_eq!(config.http_trusted, ["10.0.0.0/8"]);
        assert_eq!(config.http_headers, ["team=X-Team"]);
    }

    #[test]
    fn a_port_that_the_network_can_reach_needs_tls() {
        let config = |text: &str| {
            Config::resolve(RawSettings::default(), RawSettings::parse("f.toml", text).unwrap())
                .map_err(|error| error.to_string())
        };
        let error = config("listen = \"[::]:7440\"\nhttp = \"10.0.0.1:80\"\n").unwrap_err();
        for part in ["`listen` is [::]:7440", "cert node HOST", "--insecure binary,http"] {
            assert!(error.contains(part), "{part} is not in {error}");
        }
        let secure = config("http = \"10.0.0.1:80\"\ntls = \"d\"").unwrap();
        assert!(!secure.is_open("http") && secure.is_open("binary"));
        let trusted = config("http = \"10.0.0.1:80\"\ninsecure = [\"http\"]").unwrap();
        assert!(trusted.is_open("http"));
        let error = config("insecure = [\"peers\"]").unwrap_err();
        assert!(error.contains("binary, admin") && error.contains("`peers`"), "{error}");
    }

    #[test]
    fn without_ipv6_all_addresses_are_those_of_ipv4() {
        let config = |any: &str| {
            let text = format!(
                "cluster = 'shop'\nnode_id = 2\ndata = 'd'\ntls = 'd'\nadmin = '[::1]:1'\n\
                 listen = '{any}:2'\nrls = '{any}:3'\npeer_listen = '{any}:4'"
            );
            Config::resolve(RawSettings::default(), RawSettings::parse("f", &text).unwrap())
                .unwrap()
        };
        assert_eq!(config("[::]").without_ipv6(), config("0.0.0.0"));
    }

    #[test]
    fn nodes_that_the_network_can_reach_speak_tls() {
        let peer_tls = |text: &str| {
            let text = format!("cluster = \"shop\"\nnode_id = 2\ndata = \"d\"\n{text}");
            let config = Config::resolve(
                RawSettings::default(),
                RawSettings::parse("f.toml", &text).unwrap(),
            );
            config.map(|config| config.cluster.unwrap().peer_tls).map_err(|error| error.to_string())
        };
        assert_eq!(peer_tls(""), Ok(PeerTls::Off));
        let listen = "peer_listen = \"10.0.0.1:7441\"";
        let error = peer_tls(listen).unwrap_err();
        assert!(error.contains("cert node --cluster shop 2=HOST"), "{error}");
        assert_eq!(peer_tls(&format!("{listen}\ntls = \"d\"")), Ok(PeerTls::Require));
        assert!(peer_tls(&format!("{listen}\ntls = \"d\"\npeer_tls = \"off\"")).is_err());
        assert!(peer_tls("peer_tls = \"accept\"").unwrap_err().contains("needs `tls`"));
        assert!(peer_tls("peer_tls = \"on\"").unwrap_err().contains("off, accept or require"));
    }

    #[test]
    fn the_timing_of_a_cluster_is_checked() {
        let timing = |text: &str| {
            let text = format!("cluster = \"shop\"\nnode_id = 2\ndata = \"d\"\n{text}");
            let file = RawSettings::parse("f.toml", &text).unwrap();
            let config = Config::resolve(RawSettings::default(), file);
            let cluster = config.map_err(|error| error.to_string())?.cluster.unwrap();
            Ok::<_, String>((cluster.election_timeout.as_millis(), cluster.write_off))
        };
        assert_eq!(timing(""), Ok((150, WriteOff::AfterSilence)));
        let both = "election_timeout = \"30s\"\nwrite_off = \"on-restart\"";
        assert_eq!(timing(both), Ok((30_000, WriteOff::OnRestart)));
        for wrong in ["149ms", "31s"] {
            let allowed = "`election-timeout` must be a duration from 150ms to 30s";
            let found = timing(&format!("election_timeout = \"{wrong}\""));
            assert_eq!(found, Err(format!("{allowed}, but is `{wrong}`")));
        }
        let error = "`write-off` must be after-silence or on-restart, but is `never`";
        assert_eq!(timing("write_off = \"never\""), Err(error.to_owned()));
    }

    #[test]
    fn an_interval_is_written_as_in_a_policy() {
        let interval = |text: &str| {
            let flags =
                RawSettings { snapshot_interval: Some(text.to_owned()), ..RawSettings::default() };
            Config::resolve(flags, RawSettings::default()).map(|config| config.snapshot_interval)
        };
        assert_eq!(interval("90s"), Ok(Duration::from_secs(90)));
        assert_eq!(interval("500ms"), Ok(Duration::from_millis(500)));
        assert_eq!(interval("2 minutes"), Ok(Duration::from_secs(120)));
        for wrong in ["60", "2d", "", "s", "-1s", "1.5s", "25h", "99ms", "99999999999999999999s"] {
            let error = interval(wrong).unwrap_err().to_string();
            let expected = "`snapshot-interval` must be a duration from 100ms to 1day, but is `";
            assert!(error.starts_with(expected), "{error}");
        }
        assert_eq!(interval("5m"), Ok(Duration::from_secs(300)));
        assert_eq!(interval("1440m"), interval("24h"));
        assert!(interval("1441m").is_err() && interval("0m").is_err() && interval("m").is_err());
    }

    #[test]
    fn scripts_are_allowed_unless_the_setting_says_otherwise() {
        let allowed = |flag: Option<&str>, file: &str| {
            let flags =
                RawSettings { resp_scripts: flag.map(Into::into), ..RawSettings::default() };
            let config = Config::resolve(flags, RawSettings::parse("f.toml", file).unwrap());
            config.map(|it| b"ab".map(|digit| it.resp_scripts.allows(&[digit; 40])))
        };
        let listed = format!("resp_scripts = '{}'", "a".repeat(40));
        assert_eq!(allowed(None, "").unwrap(), [true, true]);
        assert_eq!(allowed(None, &listed).unwrap(), [true, false]);
        assert_eq!(allowed(Some("none"), &listed).unwrap(), [false, false]);
        let error = allowed(Some("off"), "").unwrap_err().to_string();
        assert!(
            error.starts_with("`resp-scripts` must be `all`, `none`") && error.ends_with("`off`")
        );
    }

    #[test]
    fn an_error_names_the_setting_and_what_is_allowed() {
        let flags = RawSettings { max_keys: Some(0), ..RawSettings::default() };
        let error = Config::resolve(flags, RawSettings::default()).unwrap_err().to_string();
        let allowed = format!("between 1 and {KEYS_MAX_HIGHEST}");
        assert_eq!(error, format!("`max-keys` must be {allowed}, but is 0"));
        let error = RawSettings::parse("f.toml", "max_kees = 5\n").unwrap_err().to_string();
        assert!(error.contains("f.toml") && error.contains("max_kees"), "{error}");
    }
}
