//! The `tollkeeper` binary. Its commands are in `cli`.

#![cfg_attr(not(test), warn(clippy::disallowed_names, clippy::too_many_lines))]

mod cli;

use std::process::ExitCode;

use tollkeeper::{
    access_log, admin, build, bulk, clock, config, disk, engine, frontends, import, load, node,
    policy, redis_import, replay, tls,
};

#[global_allocator]
static ALLOCATOR: node::Allocator = node::Allocator;

fn main() -> ExitCode {
    cli::run()
}
