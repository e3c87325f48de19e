//! Starts servers and clusters as real processes, for tests and benchmarks. Not shipped.
//!
//! | to | use |
//! | --- | --- |
//! | run a command | [`command`] and [`run`] |
//! | start one server | [`Daemon`], or [`StartingDaemon`] if it may not become ready |
//! | start a cluster | [`Fleet::plan`], then [`Fleet::started`] |
//! | get ports that outlive a server | [`reserve`] |
//! | wait for an event | [`until`], or [`eventually`] to get its result |
//! | read a server's log | [`Daemon::log`] and [`Daemon::wait_for_log`] |
//!
//! A failure here should fail the test, so most helpers panic instead of returning errors. A
//! failing test prints the end of each server's log.

mod binary;

mod daemon;

mod fleet;

mod ports;

mod wait;

mod client;

pub mod http;

mod directory;

mod namespace;

mod machine;

pub use binary::{Output, binary, command, command_for, run};
pub use client::{check_under_load, connect, error_code, relaxed_options};
pub use daemon::{Daemon, StartingDaemon};
pub use directory::Directory;
pub use fleet::{FAKETIME, Fleet, NodeAddresses, SMALL_LOG};
pub use machine::{
    CpuWaitTimes, ExclusiveGuard, avoid_midnight, lock_exclusive, lock_shared, report_skipped,
};
pub use namespace::MountNamespace;
pub use ports::reserve;
pub use wait::{WAIT_TIMEOUT, eventually, eventually_async, eventually_within, until, until_async};
