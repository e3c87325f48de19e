//! The settings of `tollkeeper serve`.
//!
//! In order of precedence, a setting comes from a flag, a `TOLLKEEPER_*` environment variable, the
//! configuration file or its default. [`Config::resolve`] merges these sources, and parses and
//! validates the result. `settings.rs` declares the settings, and explains how to add one.

mod address;
mod cluster;
mod defaults;
mod error;
mod macros;
mod network;
mod parse;
mod sections;
mod settings;
mod size;

use std::time::Duration;

use tollkeeper_engine::session::IdempotencyTtls;

use defaults::CONNECTIONS_MAX_HIGHEST;

pub use address::{AddressError, ListenAddress, parse_tcp_address};
pub use cluster::{ClusterConfig, Fsync, PeerTls, WriteOffMode};
pub use defaults::{
    ADMIN, CLUSTER_NAME_BYTES_MAX, CONNECTIONS_MAX, DRAIN_GRACE, ELECTION_TIMEOUT,
    ELECTION_TIMEOUT_MAX, KEYS_MAX, KEYS_MAX_HIGHEST, LISTEN, LOG_BYTES_MAX, LOG_BYTES_MAX_LOWEST,
    PEER_LISTEN, RESP_BYTES_MAX, SNAPSHOT_INTERVAL, SNAPSHOT_INTERVAL_MAX, SNAPSHOT_INTERVAL_MIN,
    WORKERS_MAX,
};
pub use error::ConfigError;
pub use network::ClientPort;
pub use parse::host_and_port;
pub use sections::{CapacityConfig, HistoryConfig, HttpConfig, RedisConfig, SocketConfig};
pub use settings::{RawSettings, Settings, StartSnapshot};

/// A node's validated configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// The merged settings. Those that need further parsing are private, and appear in the fields
    /// below.
    pub settings: Settings,
    pub resp: RedisConfig,
    pub http: HttpConfig,
    pub sockets: SocketConfig,
    pub history: HistoryConfig,
    pub capacity: CapacityConfig,
    /// How long an HTTP or Redis check waits for the cluster (`--answer-within`). With `None`, a
    /// check waits for as long as the cluster may still respond.
    pub decision_timeout: Option<Duration>,
    pub idempotency_ttls: IdempotencyTtls,
    pub snapshot_interval: Duration,
    /// How long clients have to finish and disconnect at shutdown.
    pub drain_grace: Duration,
    /// `None` for a standalone node.
    pub cluster: Option<ClusterConfig>,
    /// Whether clients may reset the server and move its clock (`--for-tests`).
    pub is_test_mode: bool,
}

impl Config {
    /// Merges and validates the settings. `flags` include the environment, and take precedence over
    /// `file`.
    ///
    /// # Errors
    ///
    /// Fails if a value is invalid, or a setting requires another that is missing.
    pub fn resolve(flags: RawSettings, file: RawSettings) -> Result<Self, ConfigError> {
        let settings = Settings::merge(flags, file);

        // The order of these steps determines which of several errors is reported.
        let idempotency_ttls = parse::idempotency_ttls(&settings)?;
        let cluster = ClusterConfig::resolve(&settings)?;

        parse::in_range("max-keys", settings.max_keys, 1, KEYS_MAX_HIGHEST)?;
        let snapshot_interval = match &settings.snapshot_interval {
            None => SNAPSHOT_INTERVAL,
            Some(text) => parse::snapshot_interval(text)?,
        };
        parse::in_range("max-connections", settings.max_connections, 1, CONNECTIONS_MAX_HIGHEST)?;
        let workers = parse::workers(settings.workers)?;

        if cluster.is_some() && settings.data.is_none() {
            return Err(ConfigError::ClusterWithoutData);
        }

        let advertise =
            settings.resp_advertise.as_deref().map(parse::resp_advertise).transpose()?;
        let bytes_max =
            settings.resp_max_bytes.as_deref().map_or(Ok(RESP_BYTES_MAX), parse::resp_bytes_max)?;
        let history = HistoryConfig {
            days: parse::history_days(settings.history_days)?,
            bytes_max: parse::history_bytes_max(settings.history_max_bytes.as_deref())?,
        };
        let scripts = parse::resp_scripts(&settings.resp_scripts)?;

        let config = Self {
            resp: RedisConfig { advertise, bytes_max, scripts },
            http: HttpConfig {
                parking_max: parse::timeout("http-hold", settings.http_hold.as_deref())?,
            },
            decision_timeout: parse::timeout("answer-within", settings.answer_within.as_deref())?,
            sockets: SocketConfig { mode: parse::socket_mode(settings.socket_mode.as_deref())? },
            history,
            capacity: CapacityConfig {
                memory_max: settings.max_memory.as_deref().map(parse::memory_max).transpose()?,
                keys_max: settings.max_keys,
                workers,
                has_default_workers: settings.workers.is_none(),
                connections_max: settings.max_connections,
            },
            idempotency_ttls,
            snapshot_interval,
            drain_grace: DRAIN_GRACE,
            cluster,
            is_test_mode: false,
            settings,
        };

        config.check_sockets()?;
        config.check_ports()?;
        Ok(config)
    }

    /// Returns whether `--leader-priorities` is set on a standalone node, where it has no effect.
    pub fn ignores_leader_priorities(&self) -> bool {
        let is_set = self.settings.leader_priorities.as_ref().is_some_and(|list| !list.is_empty());
        is_set && self.cluster.is_none()
    }

    /// Enables test mode.
    ///
    /// # Errors
    ///
    /// Fails if the node could be serving real clients: it has a data directory, or a port that
    /// other machines can reach.
    pub fn into_test_mode(self) -> Result<Self, ConfigError> {
        if self.settings.data.is_some() || self.ports().any(|port| !port.address.is_local()) {
            return Err(ConfigError::UnsafeForTestMode);
        }
        Ok(Self { is_test_mode: true, ..self })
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
        assert_eq!((config.capacity.keys_max, config.settings.listen.tcp.unwrap().port()), (7, 1));
        assert_eq!(config.settings.admin, ADMIN);
    }

    #[test]
    fn frontends_without_an_address_are_not_opened() {
        let config = Config::resolve(RawSettings::default(), RawSettings::default()).unwrap();
        assert_eq!(
            (config.settings.resp, config.settings.http, config.settings.rls),
            (None, None, None)
        );
        assert_eq!(config.settings.http_trusted.len(), 0);
        let text = "resp = \"127.0.0.1:6379\"\nhttp = \"[::1]:7443\"\nrls = \"[::1]:8081\"\n\
                    http_trusted = [\"10.0.0.0/8\"]\nhttp_headers = [\"team=X-Team\"]\n";
        let config =
            Config::resolve(RawSettings::default(), RawSettings::parse("f.toml", text).unwrap())
                .unwrap();
        assert_eq!(config.settings.resp.map(|address| address.tcp.unwrap().port()), Some(6379));
        assert_eq!(config.settings.http.map(|address| address.tcp.unwrap().port()), Some(7443));
        assert_eq!(config.settings.rls.map(|address| address.tcp.unwrap().port()), Some(8081));
        assert_eq!(config.settings.http_trusted, ["10.0.0.0/8"]);
        assert_eq!(config.settings.http_headers, ["team=X-Team"]);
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
        assert!(!secure.is_trusted("http") && secure.is_trusted("binary"));
        let trusted = config("http = \"10.0.0.1:80\"\ninsecure = [\"http\"]").unwrap();
        assert!(trusted.is_trusted("http"));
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
        assert_eq!(timing(""), Ok((150, WriteOffMode::AfterTimeout)));
        let both = "election_timeout = \"30s\"\nwrite_off = \"on-restart\"";
        assert_eq!(timing(both), Ok((30_000, WriteOffMode::OnRestart)));
        for wrong in ["149ms", "31s"] {
            let allowed = "`election-timeout` must be a duration from 150ms to 30s";
            let found = timing(&format!("election_timeout = \"{wrong}\""));
            assert_eq!(found, Err(format!("{allowed}, but is `{wrong}`")));
        }
        let error = "`write-off` must be after-silence or on-restart, but is `never`";
        assert_eq!(timing("write_off = \"never\""), Err(error.to_owned()));
    }

    #[test]
    fn leader_priorities_are_a_list_of_distinct_nodes() {
        let priority = |text| parse::leader_priorities(text).ok().map(Vec::from_iter);
        assert_eq!(priority(""), Some(vec![]));
        assert_eq!(priority("1=9, 2=255"), Some(vec![(1, 9), (2, 255)]));
        for wrong in ["5", "2=256", "2=-1", "0=1", "1=1,1=2", "a=1", ",", "10000000002=1"] {
            assert_eq!(priority(wrong), None, "{wrong}");
        }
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
        for wrong in
            ["60", "5m", "2d", "", "s", "-1s", "1.5s", "25h", "99ms", "99999999999999999999s"]
        {
            let error = interval(wrong).unwrap_err().to_string();
            let expected = "`snapshot-interval` must be a duration from 100ms to 1day, but is `";
            assert!(error.starts_with(expected), "{error}");
        }
    }

    #[test]
    fn scripts_are_allowed_unless_the_setting_says_otherwise() {
        let allowed = |flag: Option<&str>, file: &str| {
            let flags =
                RawSettings { resp_scripts: flag.map(Into::into), ..RawSettings::default() };
            let config = Config::resolve(flags, RawSettings::parse("f.toml", file).unwrap());
            config.map(|valid| b"ab".map(|digit| valid.resp.scripts.allows(&[digit; 40])))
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
