//! Groups of related settings within [`Config`](crate::config::Config).

use std::num::NonZeroUsize;
use std::time::Duration;

use tollkeeper_policy::AllowedScripts;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RedisConfig {
    /// The host and port at which Redis clients reach this node after a failover.
    pub advertise: Option<(String, u16)>,
    /// The maximum memory for Redis keys.
    pub bytes_max: u64,
    pub scripts: AllowedScripts,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HttpConfig {
    /// How long a response may be held for a limit with `delay`. With `None`, such requests are
    /// denied.
    pub parking_max: Option<Duration>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SocketConfig {
    /// The permission bits of Unix sockets.
    pub mode: u32,
}

/// Retention of the on-disk history of denials.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HistoryConfig {
    /// 0 disables the history.
    pub days: u32,
    pub bytes_max: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CapacityConfig {
    /// In bytes. `None` derives the budget from the process's memory limits.
    pub memory_max: Option<u64>,
    /// The maximum number of counters. `RedisConfig::bytes_max` limits Redis keys.
    pub keys_max: u64,
    /// The maximum number of threads per frontend. The admin frontend always has one.
    pub workers: NonZeroUsize,
    /// True if `--workers` is not set, in which case `workers` may be reduced to fit in memory.
    pub has_default_workers: bool,
    /// The maximum number of connections per frontend. The admin frontend has its own maximum.
    pub connections_max: u64,
}
