//! Helpers that tests in several areas share.

pub(crate) mod background_load;
pub(crate) mod browser;
pub(crate) mod grpc_client;
pub(crate) mod hung_disks;
pub(crate) mod link_proxies;
pub(crate) mod random;
