//! Tests the protocols and ports that clients use.

mod bad_clients;
pub(crate) mod envoy;
mod envoy_capacity;
mod envoy_cluster;
mod envoy_model;
pub(crate) mod graceful_shutdown;
pub(crate) mod http_and_redis;
mod own_usage;
pub(crate) mod ports;
mod redis_scripts;
mod unix_sockets;
