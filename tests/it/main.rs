//! Black-box tests: they start the built binary and talk to it over real sockets. A test that
//! cannot run here prints a line that begins with `SKIPPED`.

mod browser;
#[path = "../../src/engine/dose.rs"]
mod dose;
mod fleet;
mod grpc;
mod http;
mod machine;
mod support;
mod traffic;
mod wires;

mod admin;
mod backup;
mod broken;
mod chaos;
mod cli;
mod clocks;
mod cluster;
mod console;
mod disks;
mod drain;
mod envoy;
mod envoy_cluster;
mod envoy_maxima;
mod frontends;
mod gateways;
mod hostile;
mod join;
mod large_policy;
mod links;
mod log;
mod manual;
mod media;
mod old_names;
mod openapi;
mod operate;
mod peer_tls;
mod permits;
mod policy;
mod power;
mod principals;
mod quorum;
mod releases;
mod reports;
mod reservations;
mod runbook;
mod snapshot;
mod strangers;
mod surface;
mod tls;
mod top;
mod upgrade;
mod webhook;
