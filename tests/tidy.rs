//! Tests of the source itself: which folder may import which, that imports form no circle, where
//! each dependency is used, where clocks are read and `unsafe` is allowed, that every file belongs
//! to a module, that `SPEC.md` has the numbers of the code, and that the bugs of `tests/bugs` still
//! fit it.
//!
//! They are simple text searches. The tables at the top are the rules, and to change one is to
//! change the architecture. Clippy checks other rules: see `clippy.toml` and the lints in
//! `Cargo.toml`.

use std::collections::{BTreeMap, BTreeSet};
use std::{fs, path::Path};

/// Which of our modules each folder may import. If several rows match a file, the longest path
/// counts. Unit tests must follow this too; `tests/` and `benches/` may import everything.
const ARROWS: &[(&str, &str)] = &[
    ("src/lib.rs", ""),
    ("src/main.rs", "cli node frontends load access_log disk policy engine clock config tls"),
    ("src/engine", "engine"),
    ("src/policy", "policy engine"),
    // Text, compiler and runtime import each other one way only. Tests may do otherwise.
    ("src/policy/text", "policy::text policy::maxima policy::datetime policy::path engine"),
    (
        "src/policy/runtime",
        "policy::runtime policy::text policy::maxima policy::datetime policy::path \
         policy::fingerprint policy::testing engine",
    ),
    ("src/clock", "clock policy engine"),
    ("src/config", "config policy engine"),
    ("src/redis", "redis engine clock"),
    ("src/metrics", "metrics"),
    ("src/metrics/cells.rs", "metrics::cells"),
    ("src/service", "service redis policy engine clock metrics::cells"),
    // The decisions know nothing of it.
    ("src/tls", "tls engine::hex"),
    // In addition, no frontend may import another.
    ("src/frontends", "frontends service redis policy engine clock metrics::cells tls"),
    ("src/frontends/http", "frontends service policy engine clock metrics"),
    ("src/macos.rs", "macos"),
    ("src/disk", "macos disk policy engine clock metrics::cells"),
    ("src/cluster", "cluster disk redis policy engine clock metrics::cells tls"),
    // The simulation runs the product's host, and its service for local answers.
    ("src/cluster/sim", "cluster disk service redis policy engine clock metrics::cells tls"),
    ("src/cluster/sim/host.rs", "cluster disk service policy engine node::cluster::host"),
    (
        "src/node.rs",
        "node macos cluster disk frontends service policy engine clock metrics config tls",
    ),
    (
        "src/node",
        "node macos cluster disk frontends service policy engine clock metrics::cells config tls",
    ),
    // Has one line for each fuzz target. What a target checks is in the module that it tests.
    ("src/fuzzing", "fuzzing access_log engine policy redis disk cluster frontends"),
    // Commands print the HTTP frontend's answers, and inspect files without a server.
    ("src/cli", "cli node frontends::http load access_log disk policy engine clock config tls"),
    ("src/load", "load tls"),
    ("src/access_log", "access_log policy engine"),
    // The codec does not know the client.
    (
        "protocol/src",
        "codec error framing header limits permit request reservation response status usage",
    ),
    (
        "protocol/src/client",
        "client codec error framing header limits permit request reservation response status usage",
    ),
];

/// The folders of `src` that are crates. In all rules here they count as modules of the program.
const PURE_CRATES: [&str; 2] = ["engine", "policy"];

/// In these modules, at every depth, the children of one parent do not import each other in a
/// circle. The parent's own items and test code do not count.
const WITHOUT_CIRCLES: &[&str] = &["engine", "cluster", "service"];

/// Where each dependency may be used. One place converts its types to ours. If there are several,
/// the comment says why.
const CRATES: &[(&str, &str)] = &[
    // Faster than std's hash, but strangers could choose keys that collide.
    ("ahash", "src/cluster/batcher/leader.rs src/service/observe/activity"),
    ("annotate_snippets", "src/policy/text/error.rs"),
    ("arc_swap", "src/service/mod.rs src/engine/sync.rs src/cluster/holder.rs"),
    ("axum", "protocol/src/client/tower/request.rs"),
    ("base64", "src/node/webhook.rs src/policy/runtime/carried"),
    // It is unmaintained. To replace it, only one file must change.
    ("bincode", "src/cluster/wire/values.rs"),
    // For payloads with several owners.
    ("bytes", "src/cluster src/disk/log src/node/cluster src/frontends/envoy protocol/src/client"),
    ("clap", "src/cli"),
    ("clap_complete", "src/cli/manual.rs"),
    ("clap_mangen", "src/cli/manual.rs"),
    // The admin frontend has a module of the same name.
    ("console", "src/cli/top src/frontends/http/admin"),
    // Checksums of files and of messages between peers.
    ("crc32c", "src/disk src/cluster"),
    ("crossbeam_epoch", "src/engine/sync.rs"),
    // An import has its whole file in memory, and a log comes line by line.
    ("csv_core", "src/cli/bulk/csv.rs src/access_log/table.rs"),
    ("encoding_rs_io", "src/access_log/lines.rs"),
    ("flate2", "src/access_log"),
    ("futures_util", "src/cluster"),
    ("h2", "src/frontends/envoy"),
    // Latencies that people read.
    ("hdrhistogram", "src/load.rs src/cluster/counts.rs"),
    ("http", "protocol/src/client/tower"),
    ("http_body", "protocol/src/client/tower"),
    ("http_body_util", "src/frontends/http"),
    // Envoy speaks gRPC, which is HTTP/2.
    ("hyper", "src/frontends/http src/frontends/envoy"),
    ("hyper_util", "src/frontends/http"),
    ("indicatif", "src/cli"),
    // Calendars of policies, and times in logs.
    ("jiff", "src/policy/datetime.rs src/access_log/time.rs"),
    ("libc", "src/disk/removal.rs src/node/signals.rs"),
    ("libmimalloc_sys", "src/node/allocator.rs"),
    // `sync` replaces atomics in loom's models. The models also start loom's threads.
    ("loom", "src/engine/sync.rs src/engine/table/loom.rs src/engine/table/loom"),
    // The console, and the page of a replay.
    ("maud", "src/frontends/http/admin/console src/cli/replay/page.rs"),
    ("memchr", "src/access_log"),
    ("memmap2", "src/disk/files.rs"),
    ("metrics", "src/metrics/export.rs"),
    ("metrics_exporter_prometheus", "src/metrics/export.rs"),
    ("mio", "benches/peers/echo.rs"),
    ("mlua_sys", "src/redis/lua/machine.rs"),
    ("nix", "src/clock/os.rs"),
    ("openraft", "src/cluster"),
    ("percent_encoding", "src/frontends/http src/cli/pages.rs src/cli/redis/address.rs"),
    ("pin_project_lite", "protocol/src/client/tower/body.rs"),
    // Unit tests everywhere test properties.
    ("proptest", "src protocol"),
    ("prost", "src/frontends/envoy"),
    ("raft_log", "src/disk/log/oracle.rs"),
    // The kernel's clocks, files and memory; limits and priorities for the whole process.
    (
        "rustix",
        "src/clock/os.rs src/disk/files.rs src/disk/removal.rs src/engine/table/pool.rs src/node \
         src/load/timer.rs src/redis/slow.rs",
    ),
    ("rusqlite", "src/node/history"),
    ("rcgen", "src/tls/issue.rs"),
    // The client only names the module of rustls that has the same name.
    // Redis clients name scripts by their SHA-1.
    ("ring", "src/node.rs src/node/webhook.rs src/redis/lua protocol/src/client/tls.rs"),
    ("rustls_native_certs", "src/node/webhook.rs src/tls"),
    ("saphyr_parser", "src/policy/import/yaml.rs"),
    // The config file, JSON, messages between peers, and reports for operators. Templates of bodies
    // must be JSON.
    (
        "serde",
        "src/config src/frontends/http src/policy/compile/template.rs src/cluster \
         src/policy/runtime/carried \
         src/service/cluster.rs src/service/operator/snapshots.rs src/service/observe/activity \
         src/service/observe/cluster_status.rs src/service/observe/episodes/question.rs \
         src/service/redis_state.rs src/frontends/own_limits.rs src/policy/runtime/subject.rs src/cli/http.rs src/cli/http \
         src/cli/bulk src/cli/replay src/access_log/json.rs \
         src/cli/pages.rs",
    ),
    (
        "serde_json",
        "src/frontends/http src/cli src/policy/compile/template.rs src/policy/fuzz.rs \
         src/policy/runtime/carried src/node/webhook.rs src/frontends/own_limits.rs \
         src/access_log/json.rs",
    ),
    ("siphasher", "src/engine/sip.rs"),
    ("strsim", "src/policy/text/error.rs"),
    ("tempfile", "src/access_log/sorted.rs src/disk/removal.rs"),
    // Errors have types everywhere.
    ("thiserror", "src"),
    // All code that waits for a socket or for another thread.
    (
        "tokio",
        "src/frontends src/service src/cluster src/node src/cli src/load src/tls \
         protocol/src/client",
    ),
    ("tokio_rustls", "src/tls protocol/src/client/tls.rs"),
    ("tokio_util", "src/tls/stream.rs"),
    // All other files know these two as `crate::engine` and `crate::policy`.
    ("tollkeeper_engine", "src/lib.rs src/policy/lib.rs"),
    ("tollkeeper_policy", "src/lib.rs"),
    // The binary frontend, the commands that are its clients, and the node, which has the
    // protocol's defaults. Servers read the same files with certificates as clients.
    (
        "tollkeeper_protocol",
        "src/frontends/binary src/cli src/load src/node.rs src/fuzzing/codec.rs src/tls/mod.rs",
    ),
    // Policies, where errors need a position, and the config file.
    ("toml", "src/policy/text/tree.rs src/config/raw.rs"),
    ("tower_layer", "protocol/src/client/tower/service.rs"),
    ("tower_service", "protocol/src/client/tower/service.rs"),
    ("tracing", "src/node src/cluster src/cli/legacy.rs src/cli/log_format.rs"),
    ("tracing_subscriber", "src/cli/serve.rs src/cli/log_format.rs"),
    // Commands ask the admin port, and the node calls webhooks.
    ("ureq", "src/cli src/node/webhook.rs"),
];

/// What pure code may use of `std` and `core::sync`. Atomics come from `engine::sync`, so that
/// loom's models can replace them.
const PURE: &[(&str, &str)] = &[
    ("src/engine", "std::collections"),
    ("src/engine/sync.rs", "core::sync std::sync std::thread::yield_now"),
    ("src/engine/dose.rs", "std::env"),
    ("src/engine/fuzzing.rs", "std::fs std::panic"),
    ("src/engine/table/loom.rs", "core::sync std::env"),
    ("src/engine/table/tests", "core::sync std::collections std::thread"),
    ("src/policy", "std::collections std::sync::Arc"),
];

/// Forbidden words, where they are searched, where they are allowed, and what to do instead.
const WORDS: &[(&str, &str, &str, &str)] = &[
    (
        "Instant SystemTime UNIX_EPOCH clock_gettime",
        "src protocol/src",
        // Commands and the client measure times for people. Raft has its own clock.
        "src/clock/os.rs src/cli src/load protocol/src/client src/cluster/types.rs \
         src/cluster/beat.rs src/cluster/sim/runtime.rs",
        "take the time as an argument; callers get it from `clock::LocalClock`",
    ),
    (
        "unsafe unsafe_code",
        "src protocol tests benches",
        "src/engine/table src/disk src/node/allocator.rs src/node/signals.rs \
         src/redis/lua/machine.rs protocol/src/lib.rs tests/tidy.rs",
        "write safe code, or a safe function in engine/table or disk",
    ),
    ("async await", "src/engine src/policy", "", "return a value, and let the caller wait"),
];

/// File contents by path from the repository's root.
type Files = BTreeMap<String, String>;

#[test]
fn the_source_follows_the_rules() {
    let findings = findings(&repository());
    assert!(findings.is_empty(), "{} findings\n{}\n", findings.len(), findings.join("\n"));
}

/// Breaks each rule in a copy of the source, by appending text to a file.
#[test]
fn each_broken_rule_is_found() {
    let breaks = [
        ("src/engine/key.rs", "use tollkeeper_policy::Policy;", "crate `tollkeeper_policy`"),
        ("src/redis/reply.rs", "fn f() { crate::node::run::<u8>(); }", "`node::run`"),
        ("src/policy/text/quota.rs", "use crate::runtime::X;", "`policy::runtime::X`"),
        ("src/clock/mod.rs", "use super::service::X;", "`service::X`"),
        ("src/clock/stamp.rs", "mod tests {\n    use super::super::super::cli::X;\n}", "`cli::X`"),
        ("src/config/mod.rs", "use crate::{\n    engine::{X, Y},\n    disk::Z,\n};", "`disk::Z`"),
        ("src/metrics/cells.rs", "use super::export::X;", "`metrics::export::X`"),
        ("src/frontends/redis/mod.rs", "use super::binary::X;", "`frontends::binary::X`"),
        ("src/other/mod.rs", "use crate::engine::X;", "`engine::X`"),
        ("src/main.rs", "use tollkeeper::cluster::X;", "`cluster::X`"),
        ("protocol/src/codec.rs", "use crate::client::X;", "`client::X`"),
        ("src/engine/time.rs", "use std::{collections::X, net::Y};", "`std::net::Y`"),
        ("src/engine/kinds/quota.rs", "use core::sync::atomic::X;", "`core::sync::atomic::X`"),
        ("src/policy/runtime/key.rs", "async fn f() {}", "`async`"),
        ("src/service/mod.rs", "use std::time::Instant as I;", "`Instant`"),
        ("tests/admin.rs", "#![allow(dead_code, unsafe_code)]", "`unsafe_code`"),
        ("src/policy/text/route.rs", "use toml as t;", "crate `toml`"),
        ("src/frontends/mod.rs", "#[derive(clap::Args)]", "crate `clap`"),
        ("Cargo.toml", "[build-dependencies]\nnew-thing = \"1\"", "`new_thing` has no place"),
        ("src/policy/datetime.rs", "//! It no longer names its crate.", "`jiff` is not named"),
        ("src/engine/sip.rs", "use super::table::Table;", "`engine::sip` imports `engine::table`"),
        ("src/cluster/types.rs", "use super::Batcher;", "imports `cluster::batcher`"),
        ("src/cluster/peer/net.rs", "fn f(_: super::LocalNode) {}", "`cluster::peer::handshake`"),
        ("src/engine/dead.rs", "//! Dead.", "no `mod`"),
        ("benches/dead.rs", "//! Dead.", "no `mod`"),
        ("src/engine/bare.rs", "/// Of an item.\nfn f() {}", "no module doc"),
        ("protocol/src/status.rs", "    NewOne = 0x0302,", "lacks `| 0x0302 | newone |`"),
        ("protocol/src/limits.rs", "pub const NEW_MAX: u64 = 4 * 1_024;", "lacks `| new | 4096 |`"),
        ("protocol/SPEC.md", "| code | name |\n| 2 | frame_bytes | 65,537 |", "| 65537 |` is not"),
    ];
    let mut files = repository();
    files.remove("src/policy/datetime.rs");
    for (path, text, _) in breaks {
        *files.entry(path.to_owned()).or_default() += &format!("{text}\n");
    }
    let findings = findings(&files);
    for (path, text, what) in breaks {
        let is_found = findings.iter().any(|found| found.starts_with(path) && found.contains(what));
        assert!(is_found, "{path}: {text} is not found\n{}", findings.join("\n"));
    }
}

/// `.ci/bugs` is not part of this run, so this notices when the source moves away from its bugs.
#[test]
fn each_bug_can_be_planted() {
    let files = repository();
    let plain = |text: &str| text.split_whitespace().collect::<Vec<_>>().join(" ");
    let mut names = BTreeSet::new();
    for (path, text) in files.iter().filter(|(path, _)| lies_in(path, "tests/bugs")) {
        let area: toml::Table = text.parse().unwrap();
        for bug in area["bug"].as_array().unwrap() {
            let [name, test] = ["name", "test"].map(|key| bug[key].as_str().unwrap());
            assert!(names.insert(name.to_owned()), "{path}: two bugs are named {name}");
            let test = test.rsplit("::").next().unwrap();
            let has_test =
                |(path, text): (&String, &String)| lies_in(path, "src") && text.contains(test);
            assert!(files.iter().any(has_test), "{path}: {name}: there is no test `{test}`");
            for edit in bug["edit"].as_array().unwrap() {
                let [file, find] = ["file", "find"].map(|key| edit[key].as_str().unwrap());
                let find = plain(&find.replace(['«', '»'], ""));
                let times = files.get(file).map_or(0, |text| plain(text).matches(&find).count());
                assert_eq!(times, 1, "{path}: {name}: `{find}` must occur once in {file}");
            }
        }
    }
    assert!(!names.is_empty());
}

fn repository() -> Files {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let tops = ["Cargo.toml", "src", "tests", "benches", "protocol"];
    let mut paths = tops.map(|path| root.join(path)).to_vec();
    let mut files = Files::new();
    while let Some(path) = paths.pop() {
        let name = path.strip_prefix(root).unwrap().to_str().unwrap();
        if path.is_dir() {
            paths.extend(fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path()));
        } else if [".rs", ".md", ".toml"].iter().any(|kind| name.ends_with(kind)) {
            files.insert(name.to_owned(), fs::read_to_string(&path).unwrap());
        }
    }
    files
}

/// Each finding is `file:line: what was found; what to do instead`.
fn findings(files: &Files) -> Vec<String> {
    let mut findings = [dependencies(files), specification(files), circles(files)].concat();
    let mut named = BTreeSet::new();
    for (path, text) in files.iter().filter(|(path, _)| path.ends_with(".rs")) {
        let mut find = |line: usize, what: &str| findings.push(format!("{path}:{line}: {what}"));
        if !text.starts_with("//! ") && !text.starts_with("#![doc = include_str!(") {
            find(1, "no module doc; open with `//!`: what it owns, and what it never does");
        }
        if !is_declared(path, files) {
            find(1, "no `mod` leads here; declare it where it belongs, or delete it");
        }
        for (line, text) in code(text) {
            let words = text.split(|c| !is_word(c));
            words.filter_map(|word| banned(path, word)).for_each(|what| find(line, &what));
        }
        for (line, name) in names(path, text) {
            let found = [
                forbidden_import(path, &name, files),
                impure_import(path, &name),
                misplaced_dependency(path, &name),
            ];
            found.iter().flatten().for_each(|what| find(line, what));
            named.insert((path, name.split("::").next().unwrap().to_owned()));
        }
    }
    for (name, places) in CRATES {
        for place in places.split(' ') {
            if !named.iter().any(|(path, first)| first == name && lies_in(path, place)) {
                let instead = "remove it from CRATES of tests/tidy.rs";
                findings.push(format!("{place}:1: `{name}` is not named here; {instead}"));
            }
        }
    }
    findings
}

fn forbidden_import(path: &str, name: &str, files: &Files) -> Option<String> {
    let ours = name.strip_prefix("crate::").filter(|_| lies_in(path, "src protocol/src"))?;
    // Only `frontends/mod.rs` may use a frontend's module from outside its folder.
    let folder = ["src"].into_iter().chain(ours.split("::").take(2)).collect::<Vec<_>>().join("/");
    let is_neighbour = lies_in(&folder, "src/frontends")
        && files.contains_key(&format!("{folder}/mod.rs"))
        && lies_in(path, "src/frontends")
        && path != "src/frontends/mod.rs"
        && !lies_in(path, &folder);
    let instead = "take the value as an argument, or a trait that `node` implements";
    (is_neighbour || !begins(ours, row(ARROWS, path).unwrap_or_default()))
        .then(|| format!("`{ours}` is against ARROWS of tests/tidy.rs; {instead}"))
}

/// Finds each import that is part of a circle.
fn circles(files: &Files) -> Vec<String> {
    let modules = product_modules(files);
    let mut imports = BTreeMap::new();
    for (module, Module { path, names, .. }) in &modules {
        for (line, name) in names {
            let Some(home) = defining_module(name, &modules) else { continue };
            let (from, to): (Vec<_>, Vec<_>) =
                (module.split("::").collect(), home.split("::").collect());
            let fork = from.iter().zip(&to).position(|(from, to)| from != to);
            if let Some(fork @ 1..) = fork {
                let siblings = (from[..=fork].join("::"), to[..=fork].join("::"));
                imports.entry(siblings).or_insert(format!("{path}:{line}"));
            }
        }
    }
    let mut findings = Vec::new();
    for ((from, to), place) in &imports {
        let (mut reached, mut next) = (BTreeSet::new(), vec![to]);
        while let Some(module) = next.pop() {
            let onward = imports.keys().filter(|(of, _)| of == module).map(|(_, to)| to);
            next.extend(onward.filter(|to| reached.insert(*to)));
        }
        if reached.contains(from) {
            let instead = "give what they share a file of its own";
            findings.push(format!("{place}: `{from}` imports `{to}` in a circle; {instead}"));
        }
    }
    findings
}

struct Module {
    path: String,
    /// All paths that it uses, see [`names`].
    names: Vec<(usize, String)>,
    /// Those in a `use` outside its items.
    uses: Vec<(usize, String)>,
}

type Modules = BTreeMap<String, Module>;

/// The modules in [`WITHOUT_CIRCLES`], without test code.
fn product_modules(files: &Files) -> Modules {
    let mut modules = Modules::new();
    let mut next: Vec<String> = WITHOUT_CIRCLES.iter().map(ToString::to_string).collect();
    while let Some(module) = next.pop() {
        let folder = module.replace("::", "/");
        let paths = [".rs", "/mod.rs", "/lib.rs"].map(|end| format!("src/{folder}{end}"));
        let path = paths.into_iter().find(|path| files.contains_key(path)).unwrap();
        let is_test = |line: &str| {
            line.trim().starts_with("#[cfg(") && line.contains("test") && !line.contains("not(test")
        };
        let text = keep_items(&files[&path], is_test, false);
        let children =
            code(&text).filter_map(|(_, line)| line.strip_suffix(';')?.split_once("mod "));
        next.extend(children.map(|(_, child)| format!("{module}::{child}")));
        let is_use = |line: &str| {
            line.starts_with("use ") || line.starts_with("pub") && line.contains(" use ")
        };
        let uses = names(&path, &keep_items(&text, is_use, true));
        modules.insert(module, Module { names: names(&path, &text), uses, path });
    }
    modules
}

/// Keeps only the items whose first line `is_first` accepts, or only the rest. All other lines
/// become empty.
fn keep_items(text: &str, is_first: impl Fn(&str) -> bool, keeps_those: bool) -> String {
    let mut indent = None;
    let lines = text.lines().map(|line| {
        let own = line.len() - line.trim_start().len();
        indent = indent.or(is_first(line).then_some(own));
        let is_kept = indent.is_some() == keeps_those;
        indent.take_if(|indent| *indent == own && line.ends_with([';', '}', ',']));
        if is_kept { line } else { "" }
    });
    lines.collect::<Vec<_>>().join("\n")
}

/// The module that defines what a path names. It follows the imports of the modules on the way.
fn defining_module(name: &str, modules: &Modules) -> Option<String> {
    let name = name.strip_prefix("crate::")?;
    let (module, Module { uses, .. }) = modules.iter().rfind(|(module, _)| begins(name, module))?;
    let Some(item) = name[module.len()..].split("::").nth(1) else { return Some(module.clone()) };
    let end = format!("::{item}");
    match uses.iter().find(|(_, import)| import.ends_with(&end)) {
        Some((_, import)) if import.starts_with("crate::") => defining_module(import, modules),
        Some((_, import)) => defining_module(&format!("crate::{module}::{import}"), modules),
        None => Some(module.clone()),
    }
}

fn impure_import(path: &str, name: &str) -> Option<String> {
    let may = row(PURE, path)?;
    let instead = "take the value as an argument, or use `core`, `alloc` or `engine::sync`";
    (begins(name, "std core::sync") && !begins(name, may))
        .then(|| format!("pure code names `{name}`; {instead}"))
}

fn misplaced_dependency(path: &str, name: &str) -> Option<String> {
    let (name, places) = CRATES.iter().find(|(row, _)| begins(name, row))?;
    (lies_in(path, "src protocol/src") && !lies_in(path, places))
        .then(|| format!("crate `{name}`; convert to our types in {places}"))
}

fn banned(path: &str, word: &str) -> Option<String> {
    let row = |(words, searched, may, _): &&(&str, &str, &str, &str)| {
        words.split(' ').any(|banned| banned == word)
            && lies_in(path, searched)
            && !lies_in(path, may)
    };
    WORDS.iter().find(row).map(|(_, _, _, instead)| format!("`{word}`; {instead}"))
}

/// Whether the file is the root of a crate, or a parent module declares it.
fn is_declared(path: &str, files: &Files) -> bool {
    let module = path.trim_end_matches(".rs").trim_end_matches("/mod");
    let (folder, name) = module.rsplit_once('/').unwrap();
    let declares = |parent: &str, line: &str| {
        files.get(parent).is_some_and(|text| code(text).any(|(_, text)| text.ends_with(line)))
    };
    match (folder, name) {
        (_, "lib" | "main") | ("tests" | "protocol/tests", _) => true,
        // Several benches share this module; each declares it.
        ("benches", "common") => declares("benches/loopback.rs", "mod common;"),
        ("benches", _) => declares("Cargo.toml", &format!("name = \"{name}\"")),
        _ => [".rs", "/mod.rs", "/lib.rs", "/main.rs"]
            .iter()
            .any(|parent| declares(&format!("{folder}{parent}"), &format!("mod {name};"))),
    }
}

fn dependencies(files: &Files) -> Vec<String> {
    let mut findings = Vec::new();
    for (manifest, package) in [
        ("Cargo.toml", "src benches"),
        ("src/engine/Cargo.toml", "src"),
        ("src/policy/Cargo.toml", "src"),
        ("protocol/Cargo.toml", "protocol"),
    ] {
        let has_place = |name: &str| {
            let places = CRATES.iter().filter(|(row, _)| *row == name);
            places.flat_map(|(_, places)| places.split(' ')).any(|place| lies_in(place, package))
        };
        let mut is_inside = false;
        for (line, text) in (1..).zip(files[manifest].lines()) {
            if text.starts_with('[') {
                is_inside = text.contains("dependencies");
            }
            let name = text.split(|c| !is_word(c) && c != '-').next().unwrap().replace('-', "_");
            if is_inside && !name.is_empty() && !has_place(&name) {
                let instead = "give it a row in CRATES of tests/tidy.rs";
                findings.push(format!("{manifest}:{line}: `{name}` has no place; {instead}"));
            }
        }
    }
    findings
}

/// Checks that `SPEC.md` has all codes and maxima of the protocol, and no others.
fn specification(files: &Files) -> Vec<String> {
    // Makes spellings equal: `TooLarge` and `TOO_LARGE`, `1_024` and `1,024`.
    let plain = |text: &str| {
        text.replace(['_', ','], "").replace("2^53", "9007199254740992").to_lowercase()
    };
    let spec = plain(&files["protocol/SPEC.md"]);
    let mut rows = Vec::new();
    for (line, text) in code(&files["protocol/src/status.rs"]) {
        if let Some((name, code)) = text.trim().trim_end_matches(',').split_once(" = 0x") {
            rows.push((format!("status.rs:{line}"), plain(&format!("| 0x{code} | {name} |"))));
        }
    }
    for (line, text) in code(&files["protocol/src/limits.rs"]) {
        let Some((name, value)) = text.trim_end_matches(';').split_once(" = ") else { continue };
        let name = name.trim_start_matches("pub const ").split(':').next().unwrap();
        let least = (name == "WINDOW_NANOS_MIN").then_some(name);
        let row = match name.strip_suffix("_MAX").or(least) {
            Some("VERSION") => format!("# The Tollkeeper protocol, version {value}\n"),
            Some(name) => format!("| {name} | {} |", number(value)),
            None => continue,
        };
        rows.push((format!("limits.rs:{line}"), plain(&row)));
    }
    let mut findings = Vec::new();
    for (place, row) in rows.iter().filter(|(_, row)| !spec.contains(row)) {
        findings.push(format!("protocol/src/{place}: SPEC.md lacks `{row}`; print it there"));
    }
    let mut is_table = false;
    for (line, text) in (1..).zip(spec.lines()) {
        is_table = text.starts_with("| code | name |") || (is_table && text.starts_with('|'));
        let is_row = is_table && text.trim_start_matches("| ").starts_with(char::is_numeric);
        if is_row && !rows.iter().any(|(_, row)| text.contains(row)) {
            let what = format!("`{text}` is not in the code; print what is");
            findings.push(format!("protocol/SPEC.md:{line}: {what}"));
        }
    }
    findings
}

/// The value of an expression such as `64 * 1_024` or `1 << 53`.
fn number(text: &str) -> u64 {
    let text = text.replace('_', "");
    let (factors, shift) = text.split_once(" << ").unwrap_or((&text, "0"));
    let number =
        |text: &str| text.parse::<u64>().unwrap_or_else(|_| panic!("not a number: {text}"));
    factors.split(" * ").map(number).product::<u64>() << number(shift)
}

/// Whether a file is one of these places or lies in one. A module's file and its folder are the
/// same place.
fn lies_in(path: &str, places: &str) -> bool {
    let mut rests = places.split(' ').filter_map(|place| path.strip_prefix(place));
    rests.any(|rest| rest.is_empty() || rest == ".rs" || rest.starts_with('/'))
}

/// Whether a path is one of these prefixes or continues one.
fn begins(name: &str, prefixes: &str) -> bool {
    let mut rests = prefixes.split(' ').filter_map(|prefix| name.strip_prefix(prefix));
    rests.any(|rest| rest.is_empty() || rest.starts_with("::"))
}

fn row<'t>(table: &[(&str, &'t str)], path: &str) -> Option<&'t str> {
    let rows = table.iter().filter(|(place, _)| lies_in(path, place));
    rows.max_by_key(|(place, _)| place.len()).map(|(_, row)| *row)
}

fn is_word(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

/// The lines with their numbers, without comments.
fn code(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let lines = text.lines().map(|line| line.split_once(" //").map_or(line, |(code, _)| code));
    (1..).zip(lines).filter(|(_, line)| !line.starts_with("//"))
}

/// The full paths that a file uses, each beginning with `crate` or another crate. Groups are
/// expanded: `a::{b, c}` gives `a::b` and `a::c`.
fn names(path: &str, text: &str) -> Vec<(usize, String)> {
    let file = path.trim_start_matches("protocol/").trim_start_matches("src/");
    let file = file.trim_end_matches(".rs").trim_end_matches("/mod").trim_end_matches("/lib");
    let mut module: Vec<&str> = file.split('/').collect();
    let (mut names, mut groups, mut name) = (Vec::new(), Vec::<String>::new(), String::new());
    for (line, text) in code(text) {
        // Who may see an item is not an import.
        let text = match text.trim_start().strip_prefix("pub(in ") {
            Some(rest) => rest.split_once(')').map_or(rest, |(_, rest)| rest),
            None => text,
        };
        // Inside a module in the file, `super` first leads to the file's own module.
        if text == "}" {
            module.truncate(file.split('/').count());
        } else if !text.starts_with(' ') && text.contains("mod ") && text.ends_with('{') {
            module.push("tests");
        }
        for c in text.chars().chain([' ']) {
            if is_word(c) || c == ':' || (c == '*' && name.ends_with(':')) {
                name.push(c);
                continue;
            }
            let whole = groups.last().cloned().unwrap_or_default() + &name;
            let path = whole.trim_matches(':');
            if c == '{' && name.ends_with("::") {
                groups.push(whole);
            } else if !name.is_empty() && (path.contains("::") || text.contains("use ")) {
                names.push((line, absolute(path, &module)));
            }
            match c {
                '}' => _ = groups.pop(),
                ';' => groups.clear(),
                _ => {}
            }
            name.clear();
        }
    }
    names
}

/// Makes a path begin with `crate` if it begins with `self`, `super` or our crate's name.
fn absolute(path: &str, module: &[&str]) -> String {
    let rest = path.trim_start_matches("self::").trim_start_matches("super::");
    let above = path.matches("super::").count();
    if let Some(item) = path.strip_prefix("crate::")
        && PURE_CRATES.contains(&module[0])
        && !begins(item, "engine")
    {
        return format!("crate::{}::{item}", module[0]);
    }
    match path.strip_prefix("tollkeeper::") {
        Some(ours) => format!("crate::{ours}"),
        None if rest == path => path.to_owned(),
        None => {
            let module = &module[..module.len().saturating_sub(above)];
            [&["crate"], module, &[rest]].concat().join("::")
        }
    }
}
