//! Checks rules about the source tree that the compiler does not enforce, by searching its text and
//! tokens:
//!
//! - Crates and directories import only what their layer allows, and imports have no cycles.
//! - Clock reads and `unsafe` appear only in designated places, and pure crates do no I/O.
//! - Every file belongs to a module, and every dependency is used.
//! - The numbers in `SPEC.md` match the code.
//! - The planted bugs in `tests/bugs` still apply.
//!
//! The tables at the top of this file define the rules, so changing a table changes the
//! architecture. Clippy enforces further rules: see `clippy.toml` and the lints in `Cargo.toml`.
//!
//! A module is named by its crate and its path within the crate, such as `cluster::peer`. Modules
//! in `src` have no crate prefix.

use std::collections::{BTreeMap, BTreeSet};
use std::{fs, path::Path};

use proc_macro2::Delimiter::Brace;
use proc_macro2::{Group, Punct, Spacing, TokenStream, TokenTree};

/// Our crates from the bottom to the top. A crate may depend only on crates of lower layers. So the
/// binary, which is `.`, includes neither the simulation nor the test kit.
const LAYERS: &[&str] = &[
    "engine protocol",
    "policy platform",
    "redis disk load access-log import redis-import",
    "service cluster",
    "frontends",
    "admin",
    "node bulk",
    "replay",
    ".",
    "sim testkit",
];

/// Directories with stricter import rules than their crate. If several rows match a file, the
/// longest path wins. The rules also apply to unit tests.
const IMPORT_RULES: &[(&str, &str)] = &[
    // Text, compiler and runtime import each other one way only. Tests may do otherwise.
    (
        "crates/policy/src/text",
        "policy::text policy::maxima policy::datetime policy::path policy::range policy::segment engine",
    ),
    (
        "crates/policy/src/runtime",
        "policy::runtime policy::text policy::maxima policy::datetime policy::path policy::range policy::segment \
         policy::fingerprint policy::testing engine",
    ),
    ("crates/platform/src/clock", "platform::clock engine"),
    ("crates/platform/src/metrics", "platform::metrics"),
    ("crates/platform/src/metrics/cells.rs", "platform::metrics::cells"),
    ("crates/platform/src/tls", "platform::tls engine::hex"),
    // Decisions know nothing of TLS, of the format of metrics, or of the log.
    ("crates/redis", "redis engine platform::clock platform::priority"),
    (
        "crates/service",
        "service redis policy engine platform::clock platform::metrics::cells \
         platform::metrics::wait_histogram platform::metrics::export::MetricsPage",
    ),
    ("crates/node/src/config", "node::config policy engine"),
    // Commands print the HTTP frontend's answers, and inspect files without a server.
    (
        "src/cli",
        "cli node admin frontends::effects frontends::http load access_log import disk policy engine \
         build clock config tls bulk replay redis_import",
    ),
    // The codec does not know the client.
    (
        "protocol/src",
        "codec decimal error framing header limits permit request reservation response status trailer \
         usage wait",
    ),
    (
        "protocol/src/client",
        "client codec error framing header limits permit request reservation response status trailer \
         usage wait",
    ),
];

/// The directory whose subdirectories must not import each other.
const FRONTENDS: &str = "crates/frontends/src";

/// The source of everything but tests and benches.
const SOURCE: &str = "src crates protocol/src";

/// In these modules, at every depth, the children of one parent do not import each other in a
/// circle. The parent's own items and test code do not count.
const WITHOUT_CIRCLES: &[&str] = &[
    "engine",
    "policy",
    "platform",
    "redis",
    "disk",
    "load",
    "access_log",
    "import",
    "service",
    "cluster",
    "frontends",
    "admin",
    "node",
    "bulk",
    "replay",
    "redis_import",
    "cli",
    "client",
];

/// What pure code may use of `std` and `core::sync`. Atomics come from `engine::sync`, so that
/// loom's models can replace them.
const PURE: &[(&str, &str)] = &[
    ("crates/engine/src", "std::collections"),
    ("crates/engine/src/sync.rs", "core::sync std::sync std::thread::yield_now"),
    ("crates/engine/src/test_effort.rs", "std::env"),
    ("crates/engine/src/fuzzing.rs", "std::fs std::panic"),
    ("crates/engine/src/table/loom.rs", "core::sync std::env"),
    ("crates/engine/src/state/tests", "std::thread"),
    ("crates/engine/src/table/tests", "core::sync std::collections std::thread"),
    ("crates/policy/src", "std::collections std::sync::Arc"),
    ("crates/import/src", "std::collections std::sync::Arc"),
];

/// Forbidden words, where they are searched, where they are allowed, and what to do instead.
const WORDS: &[(&str, &str, &str, &str)] = &[
    (
        "Instant SystemTime UNIX_EPOCH clock_gettime",
        SOURCE,
        // Commands and the client measure times for display. Raft has its own clock. A grid of
        // timers and a stopwatch need an origin, and never expose the time. The `date` header converts a time
        // that it is given.
        "crates/platform/src/clock/os.rs src/cli crates/load protocol/src/client crates/testkit \
         crates/redis-import/src/read.rs \
         crates/cluster/src/types.rs crates/cluster/src/timing/tick.rs crates/cluster/src/runtime.rs \
         crates/platform/src/clock/ticks.rs crates/frontends/src/http/date.rs",
        "take the time as an argument; callers get it from `clock::LocalClock`",
    ),
    (
        "unsafe unsafe_code",
        "src crates protocol tests benches",
        "crates/engine/src/table crates/disk/src crates/node/src/allocator.rs crates/node/src/signals.rs \
         crates/redis/src/lua/machine crates/platform/src/tls/unix.rs protocol/src/lib.rs tests/tidy.rs",
        "write safe code, or a safe function in engine/table or disk",
    ),
    (
        "async await",
        "crates/engine/src crates/policy/src crates/import/src",
        "",
        "return a value, and let the caller wait",
    ),
    (
        "rules_version",
        SOURCE,
        // The code that runs during apply, and the gate that reads the active version.
        "crates/engine/src/billing crates/engine/src/reservation crates/engine/src/state \
         crates/engine/src/rules.rs crates/cluster/src/state_machine.rs crates/cluster/src/state_machine \
         crates/cluster/src/version_gate.rs crates/node/src/host.rs crates/service/src/headroom.rs \
         crates/service/src/operator/reuse.rs",
        "old rules serve only to replay old entries, so propose and respond by the latest rules",
    ),
];

/// These would make tests run different code from the shipped binary.
const TEST_SWITCHES: [&str; 4] = ["cfg!(test", "cfg!(any(test", "cfg!(feature", "cfg(not(test"];

/// File contents by path from the repository's root.
type Files = BTreeMap<String, String>;

#[test]
fn the_source_follows_the_rules() {
    let findings = findings(&repository());
    assert!(findings.is_empty(), "{} findings\n{}\n", findings.len(), findings.join("\n"));
}

/// For each rule: a file, a text that breaks the rule if it is appended there, and a part of the finding.
const BREAKS: &[(&str, &str, &str)] = &[
    (
        "crates/engine/Cargo.toml",
        "[dependencies]\ntollkeeper-policy.workspace = true",
        "`policy` is not below",
    ),
    ("Cargo.toml", "[dependencies]\ntollkeeper-testkit.workspace = true", "`testkit` is not below"),
    (
        "crates/redis/src/reply.rs",
        "fn f() { tollkeeper_platform::tls::f::<u8>(); }",
        "`platform::tls::f`",
    ),
    (
        "crates/redis/src/staged_writes.rs",
        "const N: u8 = if cfg!(test) { 1 } else { 2 };",
        "under test",
    ),
    ("crates/policy/src/text/quota.rs", "use crate::runtime::X;", "`policy::runtime::X`"),
    ("crates/platform/src/clock/mod.rs", "use super::tls::X;", "`platform::tls::X`"),
    (
        "crates/platform/src/clock/time_base.rs",
        "mod tests {\n    use super::super::super::macos::X;\n}",
        "`platform::macos::X`",
    ),
    (
        "crates/node/src/config/mod.rs",
        "use crate::{\n    config::{X, Y},\n    log::Z,\n};",
        "`node::log::Z`",
    ),
    (
        "crates/platform/src/metrics/cells.rs",
        "use super::export::X;",
        "`platform::metrics::export::X`",
    ),
    ("crates/frontends/src/redis/mod.rs", "use super::binary::X;", "`frontends::binary::X`"),
    ("src/cli/mod.rs", "use tollkeeper::cluster::X;", "`cluster::X`"),
    ("protocol/src/codec.rs", "use crate::client::X;", "`client::X`"),
    ("crates/engine/src/time.rs", "use std::{collections::X, net::Y};", "`std::net::Y`"),
    ("crates/engine/src/kinds/quota.rs", "use core::sync::atomic::X;", "`core::sync::atomic::X`"),
    ("crates/policy/src/runtime/limit/key.rs", "async fn f() {}", "`async`"),
    ("crates/service/src/lib.rs", "use std::time::Instant as I;", "`Instant`"),
    ("crates/service/src/cluster.rs", "fn f() { state.rules_version(); }", "`rules_version`"),
    ("tests/admin.rs", "#![allow(dead_code, unsafe_code)]", "`unsafe_code`"),
    ("Cargo.toml", "[build-dependencies]\nnew-thing = \"1\"", "`new_thing` is not used"),
    (
        "crates/engine/src/sip.rs",
        "use super::table::Table;",
        "`engine::sip` imports `engine::table`",
    ),
    ("crates/cluster/src/types.rs", "use super::Batcher;", "imports `cluster::batcher`"),
    (
        "crates/cluster/src/peer/net.rs",
        "fn f(_: super::LocalNode) {}",
        "`cluster::peer::handshake`",
    ),
    (
        "protocol/src/client/error.rs",
        "use super::Answer;",
        "`client::error` imports `client::answer`",
    ),
    ("crates/engine/src/dead.rs", "//! Dead.", "no `mod`"),
    ("benches/cargo/dead.rs", "//! Dead.", "no `mod`"),
    ("protocol/src/status.rs", "    NewOne = 0x0302,", "lacks `| 0x0302 | newone |`"),
    ("protocol/src/limits.rs", "pub const NEW_MAX: u64 = 4 * 1_024;", "lacks `| new | 4096 |`"),
    ("protocol/SPEC.md", "| code | name |\n| 2 | frame_bytes | 65,537 |", "| 65537 |` is not"),
];

/// Breaks each rule in a copy of the source.
#[test]
fn each_broken_rule_is_found() {
    let mut files = repository();
    for (path, text, _) in BREAKS {
        *files.entry(path.to_string()).or_default() += &format!("{text}\n");
    }
    let findings = findings(&files);
    for (path, text, what) in BREAKS {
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
                |(path, text): (&String, &String)| lies_in(path, "crates") && text.contains(test);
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
    let tops = ["Cargo.toml", "src", "crates", "tests", "benches", "protocol"];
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
    let mut findings =
        [layers(files), unused_dependencies(files), specification(files), import_cycles(files)]
            .concat();
    for (path, text) in files.iter().filter(|(path, _)| path.ends_with(".rs")) {
        let mut find = |line: usize, what: &str| findings.push(format!("{path}:{line}: {what}"));
        if !is_declared(path, files) {
            find(1, "no `mod` leads here; declare it where it belongs, or delete it");
        }
        // Few files have any of these, so only those are searched line by line.
        let words = WORDS.iter().filter(|(_, searched, ..)| lies_in(path, searched));
        let words = words.flat_map(|(words, ..)| words.split(' '));
        let is_suspect = words.chain(TEST_SWITCHES).any(|word| text.contains(word));
        for (line, text) in code(text).take_while(|_| is_suspect) {
            let words = text.split(|c| !is_word(c));
            words.filter_map(|word| banned(path, word)).for_each(|what| find(line, &what));
            if has_test_switch(path, text) {
                find(line, "this behaves differently under test; take the value as a parameter");
            }
        }
        let has_rules = row(IMPORT_RULES, path).or(row(PURE, path)).is_some();
        if !has_rules && !lies_in(path, FRONTENDS) {
            continue;
        }
        for (line, name) in names(path, lex(path, text)) {
            let found = [forbidden_import(path, &name, files), impure_import(path, &name)];
            found.iter().flatten().for_each(|what| find(line, what));
        }
    }
    findings
}

fn forbidden_import(path: &str, name: &str, files: &Files) -> Option<String> {
    let crate_path = name.strip_prefix("crate::")?;

    // Outside a frontend's directory, only the crate root may use the frontend's module.
    let frontend = crate_path.strip_prefix("frontends::").and_then(|rest| rest.split("::").next());
    let directory = format!("{FRONTENDS}/{}", frontend.unwrap_or_default());
    let is_neighbour = files.contains_key(&format!("{directory}/mod.rs"))
        && lies_in(path, FRONTENDS)
        && !lies_in(path, &format!("{directory} {FRONTENDS}/lib.rs {FRONTENDS}/fuzzing.rs"));

    let is_against_arrows = row(IMPORT_RULES, path).is_some_and(|may| !begins(crate_path, may));
    let instead = "take the value as an argument, or a trait that `node` implements";
    (is_neighbour || is_against_arrows)
        .then(|| format!("`{crate_path}` is against ARROWS of tests/tidy.rs; {instead}"))
}

/// Finds each import that is part of a circle.
fn import_cycles(files: &Files) -> Vec<String> {
    let modules = product_modules(files);
    let mut imports = BTreeMap::new();
    for (module, Module { path, names, .. }) in &modules {
        for (line, name) in names {
            let Some(owner) = defining_module(name, &modules) else { continue };
            let (from, to): (Vec<_>, Vec<_>) =
                (module.split("::").collect(), owner.split("::").collect());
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
            let onward =
                imports.keys().filter(|(importer, _)| importer == module).map(|(_, to)| to);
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
        let directory = match module.split_once("::").unwrap_or((&module, "")) {
            ("cli", rest) => format!("src/cli/{rest}"),
            ("client", rest) => format!("protocol/src/client/{rest}"),
            (name, rest) => format!("crates/{}/src/{rest}", name.replace('_', "-")),
        };
        let directory = directory.trim_end_matches('/').replace("::", "/");
        let paths = [".rs", "/mod.rs", "/lib.rs"].map(|end| format!("{directory}{end}"));
        let path = paths.into_iter().find(|path| files.contains_key(path)).unwrap();
        let tokens: Vec<TokenTree> = without_tests(lex(&path, &files[&path])).into_iter().collect();
        let mut uses = TokenStream::new();
        for item in tokens.split(|token| is_punct(token, ';')) {
            if let [.., keyword, TokenTree::Ident(child)] = item
                && is_ident(keyword, "mod")
            {
                next.push(format!("{module}::{child}"));
            }
            uses.extend(item.iter().skip_while(|token| !is_ident(token, "use")).cloned());
            uses.extend([TokenTree::from(Punct::new(';', Spacing::Alone))]);
        }
        let (names, uses) = (names(&path, tokens.into_iter().collect()), names(&path, uses));
        modules.insert(module, Module { path, names, uses });
    }
    modules
}

/// Removes the items, fields and statements that are compiled only for tests.
fn without_tests(tokens: TokenStream) -> TokenStream {
    let (mut tokens, mut kept) = (tokens.into_iter().peekable(), Vec::<TokenTree>::new());
    while let Some(token) = tokens.next() {
        let TokenTree::Group(group) = &token else {
            kept.push(token);
            continue;
        };
        let is_attribute = kept.last().is_some_and(|last| is_punct(last, '#'));
        let text = if is_attribute { group.to_string().replace(' ', "") } else { String::new() };
        if !text.starts_with("[cfg(") || !text.contains("test") || text.contains("not(test") {
            kept.push(Group::new(group.delimiter(), without_tests(group.stream())).into());
            continue;
        }
        while let Some(skipped) = tokens.next() {
            // A comma within a line separates generic parameters.
            let ends_line = tokens.peek().is_none_or(|next| line_of(next) > line_of(&skipped));
            let is_block = matches!(&skipped, TokenTree::Group(it) if it.delimiter() == Brace);
            if is_block || is_punct(&skipped, ';') || is_punct(&skipped, ',') && ends_line {
                break;
            }
        }
    }
    kept.into_iter().collect()
}

/// The module that defines what a path names. It follows the imports of the modules on the way.
fn defining_module(name: &str, modules: &Modules) -> Option<String> {
    let name = name.strip_prefix("crate::")?;
    let (module, Module { uses, .. }) = modules.iter().rfind(|(module, _)| begins(name, module))?;
    let Some(item) = name[module.len()..].split("::").nth(1) else { return Some(module.clone()) };
    let end = format!("::{item}");
    let source = match uses.iter().find(|(_, import)| import.ends_with(&end)) {
        Some((_, import)) if import.starts_with("crate::") => import.clone(),
        Some((_, import)) => format!("crate::{module}::{import}"),
        None => return Some(module.clone()),
    };
    // An import such as `fuzz::fuzz`, of a module that is left out, leads back to itself.
    if source == format!("crate::{name}") {
        Some(module.clone())
    } else {
        defining_module(&source, modules)
    }
}

fn impure_import(path: &str, name: &str) -> Option<String> {
    let may = row(PURE, path)?;
    let instead = "take the value as an argument, or use `core`, `alloc` or `engine::sync`";
    (begins(name, "std core::sync") && !begins(name, may))
        .then(|| format!("pure code names `{name}`; {instead}"))
}

fn has_test_switch(path: &str, line: &str) -> bool {
    // The size of a segment is a part of its type. Only the engine's own tests have the small one.
    let is_exempt = path == "crates/engine/src/table/segment.rs";
    lies_in(path, SOURCE) && !is_exempt && TEST_SWITCHES.iter().any(|switch| line.contains(switch))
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
    let (directory, name) = module.rsplit_once('/').unwrap();
    let declares = |parent: &str, line: &str| {
        files.get(parent).is_some_and(|text| code(text).any(|(_, text)| text.ends_with(line)))
    };
    match (directory, name) {
        (_, "lib" | "main") | ("tests" | "protocol/tests", _) => true,
        // Several benches share this module; each declares it.
        ("benches/cargo", "common") => declares("benches/cargo/loopback.rs", "mod common;"),
        ("benches/cargo", _) => declares("Cargo.toml", &format!("name = \"{name}\"")),
        _ => [".rs", "/mod.rs", "/lib.rs", "/main.rs"]
            .iter()
            .any(|parent| declares(&format!("{directory}{parent}"), &format!("mod {name};"))),
    }
}

/// The name that [`LAYERS`] has for the package of a file.
fn package_of(path: &str) -> &str {
    match path.split('/').collect::<Vec<_>>()[..] {
        ["crates", name, ..] | [name @ "protocol", ..] => name,
        _ => ".",
    }
}

/// A line of a `Cargo.toml`.
struct Dependency<'a> {
    manifest: &'a str,
    line: usize,
    name: &'a str,
    is_for_tests: bool,
}

fn dependencies(files: &Files) -> Vec<Dependency<'_>> {
    let mut found = Vec::new();
    let is_member = |path: &str| path.ends_with("Cargo.toml") && !lies_in(path, "protocol/tests");
    for (manifest, text) in files.iter().filter(|(path, _)| is_member(path)) {
        let mut section = "";
        for (line, text) in (1..).zip(text.lines()) {
            if text.starts_with('[') {
                section = text;
            }
            let name = text.split(|c| !is_word(c) && c != '-').next().unwrap();
            let is_inside =
                section.ends_with("dependencies]") && !section.starts_with("[workspace");
            if is_inside && !name.is_empty() {
                let is_for_tests = section == "[dev-dependencies]";
                found.push(Dependency { manifest, line, name, is_for_tests });
            }
        }
    }
    found
}

fn layers(files: &Files) -> Vec<String> {
    let layer = |name| LAYERS.iter().position(|layer| layer.split(' ').any(|known| known == name));
    let mut findings = Vec::new();
    for Dependency { manifest, line, name, is_for_tests } in dependencies(files) {
        let Some(name) = name.strip_prefix("tollkeeper-") else { continue };
        let is_below = layer(name).is_some() && layer(name) < layer(package_of(manifest));
        if !(is_below || is_for_tests && name == "testkit") {
            let instead = "see LAYERS of tests/tidy.rs";
            findings
                .push(format!("{manifest}:{line}: `{name}` is not below this crate; {instead}"));
        }
    }
    findings
}

fn unused_dependencies(files: &Files) -> Vec<String> {
    let mut findings = Vec::new();
    for Dependency { manifest, line, name, .. } in dependencies(files) {
        let name = name.replace('-', "_");
        let uses = [format!("{name}::"), format!("use {name}")];
        let is_used = files.iter().any(|(path, text)| {
            let is_own = path.ends_with(".rs") && package_of(path) == package_of(manifest);
            is_own && uses.iter().any(|words| text.contains(words))
        });
        if !is_used {
            findings.push(format!("{manifest}:{line}: `{name}` is not used; remove it"));
        }
    }
    findings
}

/// Checks that `SPEC.md` has all of the protocol's codes and limits, and no others.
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
        let min_name = (name == "WINDOW_NANOS_MIN").then_some(name);
        let row = match name.strip_suffix("_MAX").or(min_name) {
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

/// Returns whether `path` is one of `places` or is inside one. A module's file and its directory
/// count as the same place.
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

fn lex(path: &str, text: &str) -> TokenStream {
    text.parse().unwrap_or_else(|error| panic!("{path}: {error}"))
}

fn is_ident(token: &TokenTree, word: &str) -> bool {
    matches!(token, TokenTree::Ident(ident) if ident == word)
}

fn is_punct(token: &TokenTree, symbol: char) -> bool {
    matches!(token, TokenTree::Punct(punct) if punct.as_char() == symbol)
}

fn line_of(token: &TokenTree) -> usize {
    token.span().start().line
}

/// The full paths that a file uses, each beginning with `crate` or another crate. Groups are
/// expanded: `a::{b, c}` gives `a::b` and `a::c`.
fn names(path: &str, tokens: TokenStream) -> Vec<(usize, String)> {
    let root = path.strip_prefix("crates/").map(|_| package_of(path).replace('-', "_"));
    let file = path.split_once("src/").map_or(path, |(_, file)| file);
    let file = root.iter().map(String::as_str).chain([file]).collect::<Vec<_>>().join("/");
    let file = file.trim_end_matches(".rs").trim_end_matches("/mod").trim_end_matches("/lib");
    let module: Vec<&str> = file.split('/').collect();
    let mut names = Vec::new();
    visit_paths(tokens, "", &module, &mut |line, name, module| {
        names.push((line, absolute(name, root.as_deref(), module)));
    });
    names
}

/// Calls `visit` with the line, the text and the enclosing module of each path, also in macro
/// calls. `prefix` is what precedes the group `tokens` in a `use`.
fn visit_paths(
    tokens: TokenStream,
    prefix: &str,
    module: &[&str],
    visit: &mut impl FnMut(usize, &str, &[&str]),
) {
    let tokens: Vec<TokenTree> = tokens.into_iter().collect();
    let follows = |index: usize, back: usize, word: &str| {
        index.checked_sub(back).is_some_and(|index| is_ident(&tokens[index], word))
    };
    let is_colon = |token: &TokenTree| is_punct(token, ':');
    let mut path = prefix.to_owned();
    for (index, token) in tokens.iter().enumerate() {
        match token {
            TokenTree::Ident(word) => path += &word.to_string(),
            TokenTree::Punct(glob) if glob.as_char() == '*' && !path.is_empty() => path += "*",
            TokenTree::Group(group) if follows(index, 2, "mod") => {
                let name = tokens[index - 1].to_string();
                visit_paths(group.stream(), "", &[module, &[&name]].concat(), visit);
                continue;
            }
            // Who may see an item is not an import.
            TokenTree::Group(_) if follows(index, 1, "pub") => continue,
            TokenTree::Group(group) => {
                let is_import = group.delimiter() == Brace;
                visit_paths(group.stream(), if is_import { &path } else { "" }, module, visit);
                prefix.clone_into(&mut path);
                continue;
            }
            // The path ends before a turbofish.
            TokenTree::Punct(_) if !is_colon(token) && path != prefix => {}
            _ => continue,
        }

        if tokens.get(index + 1..index + 3).is_some_and(|next| next.iter().all(is_colon)) {
            path += "::";
            continue;
        }
        if path.contains("::") || follows(index, 1, "use") {
            visit(line_of(token), path.trim_end_matches(':'), module);
        }
        prefix.clone_into(&mut path);
    }
}

/// Makes a path begin with `crate` if it names one of our modules. `root` is the file's crate, if that is
/// in `crates`.
fn absolute(path: &str, root: Option<&str>, module: &[&str]) -> String {
    if let (Some(item), Some(root)) = (path.strip_prefix("crate::"), root) {
        return format!("crate::{root}::{item}");
    }
    let crate_path = path.strip_prefix("tollkeeper::").or(path.strip_prefix("tollkeeper_"));
    if let Some(crate_path) = crate_path.filter(|crate_path| !begins(crate_path, "protocol")) {
        return format!("crate::{crate_path}");
    }

    let rest = path.trim_start_matches("self::").trim_start_matches("super::");
    if rest == path {
        return path.to_owned();
    }
    let above = path.matches("super::").count();
    let module = &module[..module.len().saturating_sub(above)];
    [&["crate"], module, &[rest]].concat().join("::")
}
