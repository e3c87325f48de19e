//! One function for each fuzz target in `fuzz/`. It takes any bytes, and panics if the code breaks
//! one of its rules. `fuzz/README.md` says how to run the targets.
//!
//! The rules are in files called `fuzz.rs`, beside the code that they check. `cargo test` runs
//! every target on the inputs in `fuzz/corpus`.

mod codec;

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
                crate::fuzzing::replay(stringify!($name), crate::fuzzing::$name);
            })*
        }
    };
}

targets! {
    /// Requests of operators to the admin port.
    admin => crate::frontends::http::admin::fuzz::admin;
    /// Queries, cookies, hosts and tokens, from which a policy takes attributes.
    carried => crate::policy::fuzz_carried;
    /// Operator changes: files of them, and single ones.
    changes => crate::disk::fuzz::changes;
    /// Frames of the binary protocol and their contents.
    codec => codec::codec;
    /// Effects of Redis commands in the log, and requests to the leader.
    effects => crate::redis::evaluator::tests::effects;
    /// Sequences of operations on a table of counters.
    engine => crate::engine::table::tests::fuzz::engine;
    /// Calls of Envoy's rate limit service.
    envoy => crate::frontends::envoy::fuzz::envoy;
    /// Bodies of JSON checks, and headers of forward-auth requests.
    http => crate::frontends::http::api::fuzz::http;
    /// Rules of envoyproxy/ratelimit to be imported.
    import => crate::policy::fuzz::import;
    /// Segments of a node's log.
    log => crate::disk::log::fuzz::log;
    /// Lua scripts, and what their libraries read: JSON, records, MessagePack and patterns.
    lua => crate::redis::lua::fuzz::lua;
    /// Messages between the nodes of a cluster.
    peers => crate::cluster::fuzz::peers;
    /// Texts of policies, and requests to those that compile.
    policy => crate::policy::fuzz::policy;
    /// Commands of Redis clients.
    redis => crate::frontends::redis::fuzz;
    /// Streams of the binary protocol, to a node alone and to a node of a cluster.
    session => crate::frontends::binary::fuzz::session;
    /// Snapshot files.
    snapshot => crate::disk::fuzz::snapshot;
    /// Quotas, times, calendars, routes, templates and addresses.
    texts => crate::policy::fuzz::texts;
}

/// Runs a target on each input in its folder of the corpus.
#[cfg(test)]
fn replay(name: &str, target: fn(&[u8])) {
    let folder = format!("{}/fuzz/corpus/{name}", env!("CARGO_MANIFEST_DIR"));
    let files = std::fs::read_dir(&folder).unwrap_or_else(|error| panic!("{folder}: {error}"));
    let mut inputs = 0;
    for path in files.map(|file| file.unwrap().path()) {
        let input = std::fs::read(&path).unwrap();
        let held = std::panic::catch_unwind(|| target(&input));
        assert!(held.is_ok(), "{name} panicked on {}", path.display());
        inputs += 1;
    }
    assert!(inputs > 0, "{folder} is empty");
}
