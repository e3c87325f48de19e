//! Tollkeeper: a rate-limiter daemon that enforces every published limit exactly.
//!
//! **This crate has no public API.** Its modules are public only for the binary, tests and
//! benchmarks, and may change in any release. To call a server from Rust, use the
//! `tollkeeper-protocol` crate.

#![doc = include_str!("../docs/internals/architecture.md")]

pub use tollkeeper_access_log as access_log;
pub use tollkeeper_admin as admin;
pub use tollkeeper_bulk as bulk;
pub use tollkeeper_cluster as cluster;
pub use tollkeeper_disk as disk;
pub use tollkeeper_engine as engine;
pub use tollkeeper_frontends as frontends;
pub use tollkeeper_import as import;
pub use tollkeeper_load as load;
pub use tollkeeper_node::{self as node, config};
pub use tollkeeper_platform::{build, clock, metrics, tls};
pub use tollkeeper_policy as policy;
pub use tollkeeper_redis as redis;
pub use tollkeeper_redis_import as redis_import;
pub use tollkeeper_replay as replay;
pub use tollkeeper_service as service;

/// The entry points of the fuzz targets in `fuzz/`.
#[cfg(fuzzing)]
pub mod fuzzing {
    pub use crate::access_log::fuzzing::*;
    pub use crate::admin::fuzzing::*;
    pub use crate::cluster::fuzzing::*;
    pub use crate::disk::fuzzing::*;
    pub use crate::engine::table::tests::fuzz::engine;
    pub use crate::frontends::fuzzing::*;
    pub use crate::import::fuzzing::*;
    pub use crate::node::fuzzing::*;
    pub use crate::policy::fuzz::{policy, texts};
    pub use crate::policy::fuzz_carried as carried;
    pub use crate::redis::fuzzing::*;
}
