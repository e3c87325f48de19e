//! Tests that the data of every release loads, and that the names and clusters of the last release
//! keep working.

mod activation;
mod features;
pub(crate) mod redis_upgrade;
pub(crate) mod releases;
mod replay;
mod surface;
mod upgrade;
