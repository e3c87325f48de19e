//! Black-box tests that start the built binary and communicate with it over real sockets.
//!
//! A test that cannot run on this machine prints a line that starts with `SKIPPED`.

use tollkeeper::engine::test_effort;

mod support;

mod billing;
mod clients;
mod cluster;
mod commands;
mod compatibility;
mod docs;
mod frontends;
mod gateways;
mod limits;
mod operations;
mod policies;
mod security;
mod storage;
