//! Default values and bounds for the settings.
//!
//! A setting that is itself a maximum has its default in `X_MAX`, and its bounds in `X_MAX_LOWEST`
//! and `X_MAX_HIGHEST`.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

/// The default address for the binary protocol.
pub const LISTEN: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 7440);

pub const PEER_LISTEN: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 7441);

pub const CLUSTER_NAME_BYTES_MAX: usize = 64;

/// The default is lower on a small disk.
pub const LOG_BYTES_MAX: u64 = 1 << 30;

/// Eight segments, each of which holds two entries of the maximum size.
pub const LOG_BYTES_MAX_LOWEST: u64 = 32 << 20;

/// The default election timeout, which is also the minimum.
pub const ELECTION_TIMEOUT: Duration = Duration::from_millis(150);

pub const ELECTION_TIMEOUT_MAX: Duration = Duration::from_secs(30);

pub const ADMIN: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 7442);

/// A table this full of buckets and windows with typical quotas takes about 800 MB.
pub const KEYS_MAX: u64 = 1 << 24;

pub const KEYS_MAX_HIGHEST: u64 = 1 << 32;

/// Per frontend. This crate asserts that the number equals the one in the protocol specification.
pub const CONNECTIONS_MAX: u64 = 10_000;

pub(super) const CONNECTIONS_MAX_HIGHEST: u64 = 1_000_000;

pub const WORKERS_MAX: u64 = 256;

pub const SNAPSHOT_INTERVAL: Duration = Duration::from_secs(60);

pub const SNAPSHOT_INTERVAL_MIN: Duration = Duration::from_millis(100);

pub const SNAPSHOT_INTERVAL_MAX: Duration = Duration::from_secs(86_400);

/// How long clients have to finish and disconnect at shutdown. The process exits at most one second
/// later, plus the time for a final snapshot.
pub const DRAIN_GRACE: Duration = Duration::from_secs(3);

/// Enough for more than a million Redis keys.
pub const RESP_BYTES_MAX: u64 = 1_000_000_000;

pub(super) const HISTORY_DAYS: u32 = 14;
pub(super) const HISTORY_DAYS_MAX: u32 = 400;

pub(super) const HISTORY_BYTES_MAX: u64 = 256_000_000;
pub(super) const HISTORY_BYTES_MAX_LOWEST: u64 = 8_000_000;

/// The names that `--insecure` accepts, in the order of `Config::ports`.
pub(super) const PORT_NAMES: [&str; 5] = ["binary", "admin", "resp", "http", "rls"];

pub(super) const SOCKET_MODE: u32 = 0o660;
