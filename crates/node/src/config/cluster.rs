//! The settings that only a cluster's node has.
//!
//! Each comes from its flag, else from the config file, else from its default.

use std::net::SocketAddr;
use std::time::Duration;

use super::defaults::{CLUSTER_NAME_BYTES_MAX, ELECTION_TIMEOUT};
use super::error::ConfigError;
use super::parse;
use super::settings::Settings;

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
    pub retains_log: bool,
    /// The maximum size of the log. `None`: it depends on the size of the disk.
    pub log_bytes_max: Option<u64>,
    /// The shortest election timeout. The node's other waits for its peers follow from it.
    pub election_timeout: Duration,
    /// When the share of a silent node counts as spent.
    pub write_off: WriteOffMode,
    /// Whether the leader answers Redis clients before the log has committed their writes.
    pub early_replies: bool,
    /// Whether a node that has lost its data comes back by itself.
    pub self_replace: bool,
    /// The name of the certificate that may create a cluster on the node while it is empty.
    pub init_by: Option<String>,
}

/// When the share that a silent node may have admitted from memory counts as spent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum WriteOffMode {
    /// Once the node has been silent for some time.
    #[default]
    AfterTimeout,
    /// Only when the node starts again or is removed.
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

impl ClusterConfig {
    /// Returns `None` for a single node, which has neither `cluster` nor `node-id`.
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
            write_off,
            early_replies,
            self_replace: settings.self_replace,
            init_by: settings.init_by.clone().map(parse::init_by).transpose()?,
        }))
    }
}
