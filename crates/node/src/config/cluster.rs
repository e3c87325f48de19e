//! The settings that apply only to a cluster node.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use super::defaults::{CLUSTER_NAME_BYTES_MAX, ELECTION_TIMEOUT};
use super::error::ConfigError;
use super::parse;
use super::settings::Settings;

/// A cluster node's validated settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterConfig {
    /// Nodes refuse peers whose cluster has another name.
    pub name: String,
    /// The stable node id (`--node-id`), from 1. It is also the Raft node id until `self_replace`
    /// gives the node a new one. A removed node's id must not be reused, except through
    /// `self_replace`.
    pub node_id: u64,
    pub peer_listen: SocketAddr,
    pub peer_tls: PeerTls,
    pub fsync: Fsync,
    /// Whether log compaction is disabled (`--keep-log`).
    pub retains_log: bool,
    /// The log's disk budget. `None` derives it from the size of the disk.
    pub log_bytes_max: Option<u64>,
    /// The minimum election timeout, from which the other peer timeouts derive.
    pub election_timeout: Duration,
    /// The priorities by stable node id.
    pub leader_priorities: BTreeMap<u64, u8>,
    pub write_off: WriteOffMode,
    /// Whether the leader replies to Redis commands before they are committed.
    pub early_replies: bool,
    /// Whether an empty or damaged node rejoins automatically, under a new Raft node id.
    pub self_replace: bool,
    /// The name of the certificate that may run `cluster init`.
    pub init_certificate_name: Option<String>,
}

/// When an unresponsive node's quota shares are written off, which counts them as spent. A share is
/// quota that a node may admit without waiting for the log (`tollkeeper_engine::shares`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum WriteOffMode {
    /// Once the node has been unresponsive for some time.
    #[default]
    AfterTimeout,
    /// Only when the node restarts or is removed. For machines whose clock stops during a suspend.
    OnRestart,
}

impl WriteOffMode {
    fn parse(text: Option<&str>) -> Result<Self, ConfigError> {
        match text {
            None | Some("after-silence") => Ok(Self::AfterTimeout),
            Some("on-restart") => Ok(Self::OnRestart),
            Some(found) => {
                Err(ConfigError::invalid_value("write-off", "after-silence or on-restart", found))
            }
        }
    }
}

/// Whether peer connections use TLS.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PeerTls {
    #[default]
    Off,
    /// Uses TLS with the peers that support it and plain TCP with the rest, so that a cluster can
    /// enable TLS in a rolling restart.
    Accept,
    Require,
}

impl PeerTls {
    fn resolve(settings: &Settings, peer_listen: SocketAddr) -> Result<Self, ConfigError> {
        let has_tls = settings.tls.is_some();
        let peer_tls = match settings.peer_tls.as_deref() {
            None if has_tls => PeerTls::Require,
            None | Some("off") => PeerTls::Off,
            Some("accept") if has_tls => PeerTls::Accept,
            Some("require") if has_tls => PeerTls::Require,
            Some("accept" | "require") => {
                return Err(ConfigError::PeerTlsWithoutTls);
            }
            Some(found) => {
                return Err(ConfigError::invalid_value(
                    "peer-tls",
                    "off, accept or require",
                    found,
                ));
            }
        };

        if peer_tls == PeerTls::Off && has_tls && !peer_listen.ip().is_loopback() {
            return Err(ConfigError::PeerTlsOff(peer_listen));
        }
        Ok(peer_tls)
    }
}

/// When the log is synced to disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Fsync {
    /// Before an entry is acknowledged.
    #[default]
    Always,
    /// Periodically. An entry is acknowledged once the operating system has it.
    Interval(Duration),
    /// Never explicitly. An entry is acknowledged once the operating system has it.
    Os,
}

impl ClusterConfig {
    /// Returns `None` for a standalone node.
    pub(super) fn resolve(settings: &Settings) -> Result<Option<Self>, ConfigError> {
        let early_replies = match settings.redis_reply.as_deref() {
            None | Some("committed") => false,
            Some("early") => true,
            Some(found) => {
                return Err(ConfigError::invalid_value("redis-reply", "committed or early", found));
            }
        };

        let name = settings.cluster.clone();
        let node_id = settings.node_id;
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
        parse::in_range("node-id", node_id, 1, u64::from(u32::MAX))?;

        let peer_listen = settings.peer_listen;
        let fsync = match settings.fsync.as_deref() {
            None | Some("always") => Fsync::Always,
            Some("os") => Fsync::Os,
            Some(interval) => Fsync::Interval(parse::fsync_interval(interval)?),
        };
        let peer_tls = PeerTls::resolve(settings, peer_listen)?;

        let retains_log = settings.keep_log;
        let log_bytes_max =
            settings.log_max_bytes.as_deref().map(parse::log_bytes_max).transpose()?;
        if retains_log && log_bytes_max.is_some() {
            return Err(ConfigError::RetainedLogWithMaximum);
        }

        let election_timeout = settings
            .election_timeout
            .as_deref()
            .map_or(Ok(ELECTION_TIMEOUT), parse::election_timeout)?;
        let priorities = settings.leader_priorities.as_deref().unwrap_or_default();
        let leader_priorities = parse::leader_priorities(priorities)?;
        let write_off = WriteOffMode::parse(settings.write_off.as_deref())?;

        Ok(Some(Self {
            name,
            node_id,
            peer_listen,
            peer_tls,
            fsync,
            retains_log,
            log_bytes_max,
            election_timeout,
            leader_priorities,
            write_off,
            early_replies,
            self_replace: settings.self_replace,
            init_certificate_name: settings.init_by.clone().map(parse::init_by).transpose()?,
        }))
    }
}
