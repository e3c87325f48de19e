//! Errors in the settings.

use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

use tollkeeper_engine::time::Nanos;
use tollkeeper_policy::{PrincipalError, ValueTextError, format_duration};

use super::defaults::{CLUSTER_NAME_BYTES_MAX, LOG_BYTES_MAX_LOWEST, PORT_NAMES};

/// An invalid setting, or an invalid combination of settings.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    /// `message` comes from the TOML parser, and quotes the offending line.
    #[error("{name}: {}", message.trim_end())]
    File { name: String, message: String },
    #[error("`{setting}` must be {allowed}, but is `{found}`")]
    Value { setting: &'static str, allowed: &'static str, found: String },
    #[error("`{setting}` must be between {min} and {max}, but is {found}")]
    OutOfRange { setting: &'static str, found: u64, min: u64, max: u64 },
    #[error(
        "`{setting}` must be {forms} from {} to {}, but is `{found}`{}",
        duration_text(*allowed.start()),
        duration_text(*allowed.end()),
        cause.as_ref().map_or_else(String::new, |cause| format!(": {cause}"))
    )]
    Duration {
        setting: &'static str,
        /// The accepted forms, such as "a duration".
        forms: &'static str,
        allowed: RangeInclusive<Duration>,
        found: String,
        /// `None` if the text is a valid duration that is out of range.
        cause: Option<Box<ValueTextError>>,
    },
    #[error(
        "`log-max-bytes` must be a size of at least {min}MiB, but is `{0}`",
        min = LOG_BYTES_MAX_LOWEST >> 20
    )]
    LogSize(String),
    #[error(
        "`resp-scripts` must be `all`, `none`, or SHA-1 hashes of 40 hexadecimal digits with \
         commas between them, but has `{0}`"
    )]
    ScriptHash(String),
    #[error("`init-by` must name a certificate, but is `{name}`: {cause}")]
    InitByName { name: String, cause: PrincipalError },
    #[error(
        "`init-by` must name a certificate, but is `{0}`, which is reserved for anonymous clients"
    )]
    InitByAnonymous(String),
    #[error("`cluster` must have 1 to {CLUSTER_NAME_BYTES_MAX} bytes, but has {0}")]
    ClusterNameLength(usize),
    #[error("`insecure` must name {names}, but has `{0}`", names = PORT_NAMES.join(", "))]
    UnknownPort(String),
    #[error(
        "`{first}` and `{second}` use the same socket {}: give each its own path",
        path.display()
    )]
    SharedSocket { first: &'static str, second: &'static str, path: PathBuf },
    #[error("`peer-tls` needs `tls`, the certificates of this node")]
    PeerTlsWithoutTls,
    #[error("`node-id` needs `cluster`, the name of the cluster")]
    NodeIdWithoutCluster,
    #[error("`cluster` needs `node-id`, the id of this node")]
    ClusterWithoutNodeId,
    #[error("`keep-log` keeps the whole log, so it cannot be used with `log-max-bytes`")]
    RetainedLogWithMaximum,
    #[error("`cluster` needs `data`, a directory for the node's log")]
    ClusterWithoutData,
    #[error("`--for-tests` needs loopback addresses, and no `data`")]
    UnsafeForTestMode,
    #[error(
        "`peer-tls` must be accept or require, because `peer-listen` {0} is reachable from the \
         network"
    )]
    PeerTlsOff(SocketAddr),
    #[error(
        "`{setting}` is {address}, which is reachable from the network, so it needs certificates. \
         {}\n\nIf the network is fully trusted, start with `--insecure {}` instead",
        certificate_hint(member.as_ref()),
        ports.join(",")
    )]
    ExposedClientPort {
        setting: &'static str,
        address: SocketAddr,
        /// The names of all exposed ports.
        ports: Vec<&'static str>,
        /// The cluster's name and the stable node id, for a cluster node.
        member: Option<(String, u64)>,
    },
    #[error(
        "`peer-listen` is {address}, which is reachable from the network, so it needs \
         certificates. {}\n\nIf the cluster is already running, do a rolling restart with \
         `--peer-tls accept` added, then another without it",
        certificate_hint(Some(member))
    )]
    ExposedPeerPort { address: SocketAddr, member: (String, u64) },
}

impl ConfigError {
    pub(super) fn invalid_value(setting: &'static str, allowed: &'static str, found: &str) -> Self {
        Self::Value { setting, allowed, found: found.to_owned() }
    }
}

fn duration_text(duration: Duration) -> String {
    format_duration(Nanos::new(duration.as_nanos() as u64))
}

/// Returns the commands that create certificates for this node.
fn certificate_hint(member: Option<&(String, u64)>) -> String {
    let (node, directory) = match member {
        None => ("HOST".to_owned(), "node".to_owned()),
        Some((cluster, node_id)) => {
            (format!("--cluster {cluster} {node_id}=HOST"), format!("node-{node_id}"))
        }
    };
    format!(
        "Create them, where HOST is the name or address of this server:\n\n    \
         tollkeeper cert ca\n    tollkeeper cert node {node}\n    \
         tollkeeper serve --tls {directory} ..."
    )
}
