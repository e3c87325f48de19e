//! The groups of settings in a [`Config`](super::Config).

use std::num::NonZeroUsize;
use std::time::Duration;

use tollkeeper_policy::AllowedScripts;

/// The port for Redis clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RedisConfig {
    /// The host and port that this node advertises to Redis clients.
    pub advertise: Option<(String, u16)>,
    /// The most memory for the keys of Redis clients.
    pub bytes_max: u64,
    /// The Lua scripts that Redis clients may load and run.
    pub scripts: AllowedScripts,
}

/// The HTTP port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HttpConfig {
    /// The longest that the HTTP port parks an answer, set by `--http-hold`. `None`: it parks none.
    pub parking_max: Option<Duration>,
}

/// The files of Unix sockets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SocketConfig {
    /// The permissions of the files of Unix sockets.
    pub mode: u32,
}

/// How many denials are kept.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HistoryConfig {
    /// For how many days denials are kept. 0: they are not.
    pub days: u32,
    /// The most bytes of those denials on disk.
    pub bytes_max: u64,
}

/// How much of its machine the node may use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CapacityConfig {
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
}
