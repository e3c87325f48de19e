//! Copies live keys from Redis or Valkey to Tollkeeper's Redis port, for `tollkeeper redis import`.
//!
//! The *source* may be a single server, a master behind Sentinels or a sharded cluster, and stays
//! in use during the copy. The *target* is the Tollkeeper server.
//!
//! A partial copy must never look complete. Every scanned key gets one outcome in the tally, which
//! also lists what could not be scanned. The import is complete only if everything was scanned and
//! no key failed.

#![cfg_attr(not(test), warn(clippy::disallowed_names, clippy::too_many_lines))]

mod address;
mod client;
mod copy;
mod error;
mod read;
mod sentinel;
mod server;
mod shards;
pub mod source;
mod tally;
mod target;
mod topology;

pub use address::{Address, Endpoint, REDIS_PORT};
pub use copy::{Copier, CopyMode, CopyOptions};
pub use error::Error;
pub use server::{Dialer, Server};
pub use tally::KeyTally;
pub use target::Target;
