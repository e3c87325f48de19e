//! One function for each fuzz target in `fuzz/`. It takes any bytes, and panics if the code breaks
//! one of its rules. `fuzz/README.md` says how to run the targets.
//!
//! The rules are in files called `fuzz.rs`, beside the code that they check. `cargo test` runs
//! every target on the inputs in `fuzz/corpus`.

mod codec;

// The crates of these targets run them on their corpus themselves.
#[cfg(fuzzing)]
pub use crate::engine::table::tests::fuzz::engine;
#[cfg(fuzzing)]
pub use crate::policy::fuzz::{import, policy, texts};
#[cfg(fuzzing)]
pub use crate::policy::fuzz_carried as carried;

macro_rules! targets {
    ($($(#[doc = $what:literal])* $name:ident => $law:path;)*) => {
        $($(#[doc = $what])*
        pub fn $name(input: &[u8]) {
            $law(input);
        })*

        #[cfg(test)]
        mod corpus {
            $(#[test]
            fn $name() {
                crate::engine::fuzzing::replay(".", stringify!($name), crate::fuzzing::$name);
            })*
        }
    };
}

targets! {
    /// Access logs, for `replay`.
    access_log => crate::access_log::fuzz::access_log;
    /// Requests of operators to the admin port.
    admin => crate::frontends::http::admin::fuzz::admin;
    /// Operator changes: files of them, and single ones.
    changes => crate::disk::fuzz::changes;
    /// Frames of the binary protocol and their contents.
    codec => codec::codec;
    /// Effects of Redis commands in the log, and requests to the leader.
    effects => crate::redis::evaluator::tests::effects;
    /// Calls of Envoy's rate limit service.
    envoy => crate::frontends::envoy::fuzz::envoy;
    /// Bodies of JSON checks, and headers of forward-auth requests.
    http => crate::frontends::http::api::fuzz::http;
    /// Segments of a node's log.
    log => crate::disk::log::fuzz::log;
    /// Lua scripts, and what their libraries read: JSON, records, MessagePack and patterns.
    lua => crate::redis::lua::fuzz::lua;
    /// Messages between the nodes of a cluster.
    peers => crate::cluster::fuzz::peers;
    /// Commands of Redis clients.
    redis => crate::frontends::redis::fuzz;
    /// Streams of the binary protocol, to a node alone and to a node of a cluster.
    session => crate::frontends::binary::fuzz::session;
    /// Snapshot files.
    snapshot => crate::disk::fuzz::snapshot;
}
