//! Checks that no alarm kind, error code, gap cause or similar name of the last release has been
//! removed. No scenario can trigger all of these names.
//!
//! If a crate exports an enumeration, the test calls the code that produces the names. Other names
//! are string literals, which count only at the position where they are emitted. Neither method
//! depends on file names, and the compiler checks the identifiers used here.
//!
//! To record a new release, set its commit in [`LIST`], delete the previous release's list, and run
//! this on the release's source:
//!
//! ```text
//! TOLLKEEPER_TEST_RECORD=1 cargo test --workspace --test released_names
//! ```

mod source;

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use proc_macro2::Delimiter::{Brace, Bracket, Parenthesis};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tollkeeper::engine::billing::totals::GapCause;
use tollkeeper::service::observe::activity::{ApiAlarm, DecisionPathLabel, Forecast, Lookback};
use tollkeeper::{admin, policy, service};
use tollkeeper_protocol::{Code, Op, ReservationState};

use source::{Module, Token, load_example, load_product};

const LIST: &str = "tests/fixtures/releases/b91ad085/enumerations.txt";

const HTTP_CODES: &str = "HTTP error code";
const REDIS_PREFIXES: &str = "Redis error prefix";

/// HTTP error codes and Redis error prefixes that the last release lacks, as lines of the list.
///
/// Most of these names are written out in several places. A rename in one place leaves the old name
/// in the others, and shows only as a new name. So new names must be declared here.
const UNRELEASED: &[&str] = &[];

/// Upper-case words that start a string in a Redis module, but not a reply.
const NOT_REDIS_PREFIXES: [&str; 2] = ["JSON", "_VERSION"];

/// Name tables in the source: the enumeration, its crate, and enough names to identify its table.
/// The binary's crate is `""`. The alarm kind `emergency` is in no table, but tests/it/compatibility/surface.rs
/// checks all alarm kinds as metric labels.
const TABLES: &[(&str, &str, &str)] = &[
    ("cluster alarm kind", "cluster", "disk_low"),
    ("check error code", "service", "STALE_HANDLE"),
    ("limit kind", "engine", "bucket prepaid"),
    ("local fallback drop cause", "engine", "window_ended"),
    ("quota share step", "engine", "write-off"),
    ("reservation state in JSON", "engine", "open closed"),
    ("command kind", "engine", "check amend"),
    ("Raft role", "cluster", "leader candidate"),
    ("peer connection purpose", "cluster", "heartbeat control"),
    ("grant outcome", "admin", "granted void"),
    ("revocation outcome", "admin", "revoked unknown_id"),
    ("retry kind in JSON", "frontends", "on_others"),
    ("retry kind in commands", "", "on_others"),
    ("policy diff change", "", "added removed"),
    ("policy diff counters", "", "kept gone"),
    ("policy watch outcome", "", "passed inconclusive"),
    ("policy watch outcome", "", "rolled_back"),
    ("log inspect outcome", "node", "waited ignored"),
    ("log inspect decision", "node", "allow deny"),
    ("totals column", "", "units meter"),
    ("grants column", "bulk", "amount refunded"),
    ("identities column", "bulk", "hash key_tier"),
    ("overrides column", "bulk", "quota layer"),
    ("denial source", "service", "shadow rule"),
    ("permission", "policy", "inline permits"),
];

type Names = BTreeSet<String>;

/// Returns one line, `enumeration: name`, for each current name.
fn current_names(modules: &[Module]) -> Names {
    let mut enumerations = compiled_enumerations();
    for (enumeration, package, anchors) in TABLES {
        enumerations.push((enumeration, table_with(in_crates(modules, &[package]), anchors)));
    }
    enumerations.extend([
        (HTTP_CODES, http_error_codes(in_crates(modules, &["frontends", "admin"]))),
        (REDIS_PREFIXES, redis_error_prefixes(modules)),
        ("webhook event field", webhook_fields(in_crates(modules, &["node"]))),
    ]);
    let lines = enumerations.iter().flat_map(|(enumeration, names)| {
        names.iter().map(move |name| format!("{enumeration}: {name}"))
    });
    lines.collect()
}

/// A name that is stored or sent as a number has the form `number=name`.
fn compiled_enumerations() -> Vec<(&'static str, Names)> {
    fn names<T, N: ToString>(all: impl IntoIterator<Item = T>, name: impl Fn(T) -> N) -> Names {
        all.into_iter().map(|item| name(item).to_string()).collect()
    }
    let causes = GapCause::ALL.map(|(cause, _)| cause);
    let requests = (0..0x8000).map(Op).filter(|op| !op.name().is_empty());
    vec![
        ("API alarm kind", names(ApiAlarm::ALL, ApiAlarm::name)),
        ("gap cause", names(causes, |cause| format!("{}={}", cause as u8, cause.name()))),
        ("gap direction", names(causes, |cause| cause.direction().name())),
        ("policy error code", names(policy::ErrorCode::ALL, policy::ErrorCode::name)),
        ("protocol error code", names(Code::ALL, |code| format!("{:#06x}={code}", code.to_wire()))),
        ("protocol op", names(requests, |op| format!("{:#06x}={}", op.0, op.name()))),
        (
            "protocol reservation state",
            names(ReservationState::ALL, |state| format!("{}={}", state.to_wire(), state.name())),
        ),
        ("unserved cause", names(service::UnservedCause::ALL, service::UnservedCause::name)),
        ("decision path", serialized_variants::<DecisionPathLabel>()),
        ("batch row effect", serialized_variants::<admin::bodies::Effect>()),
        ("capacity forecast", serialized_variants::<Forecast>()),
        ("replication stage", serialized_variants::<admin::bodies::StageKind>()),
        ("top span", serialized_variants::<Lookback>()),
    ]
}

/// Returns the names that serde writes for the variants of an enum.
fn serialized_variants<T: Serialize + DeserializeOwned>() -> Names {
    // The error for an unknown variant lists the accepted names. Those include aliases, so each
    // name makes a round trip.
    let error = serde_json::from_value::<T>("?".into()).err().unwrap().to_string();
    let accepted = error.split_once("expected").expect(&error).1.split('`').skip(1).step_by(2);
    let written = accepted.map(|name| {
        let with_number = || serde_json::from_value::<T>(serde_json::json!({ name: 1 }));
        let variant = serde_json::from_value(name.into()).or_else(|_| with_number()).expect(name);
        match serde_json::to_value(variant).unwrap() {
            Value::Object(fields) => fields.keys().next().unwrap().clone(),
            other => other.as_str().unwrap().to_owned(),
        }
    });
    written.collect()
}

/// Returns the token lists of some crates, at every depth. The binary's package is `""`.
fn in_crates<'m>(modules: &'m [Module], packages: &[&str]) -> Vec<&'m [Token]> {
    token_lists(modules.iter().filter(|module| packages.contains(&module.package.as_str())))
}

fn token_lists<'m>(modules: impl IntoIterator<Item = &'m Module>) -> Vec<&'m [Token]> {
    let mut lists: Vec<&[Token]> = modules.into_iter().map(|module| &*module.tokens).collect();
    let mut visited = 0;
    while let Some(&tokens) = lists.get(visited) {
        for token in tokens {
            if let Token::Group(_, content) = token {
                lists.push(content);
            }
        }
        visited += 1;
    }
    lists
}

/// Splits at the commas that are not inside a group.
fn split_commas(tokens: &[Token]) -> impl Iterator<Item = &[Token]> {
    tokens.split(|token| token.is(",")).filter(|part| !part.is_empty())
}

/// Returns the literal that an expression starts with, as in `"a"`, `{ "a" }` or `("a", b)`.
fn leading_literal(expression: &[Token]) -> Option<&str> {
    match expression {
        [wrapper, value, ..] if wrapper.is("Some") => leading_literal(value.group(Parenthesis)?),
        [first, ..] => match first.group(Brace) {
            Some(block) => leading_literal(block.rsplit(|token| token.is(";")).next()?),
            None => first.text().or_else(|| leading_literal(first.group(Parenthesis)?)),
        },
        [] => None,
    }
}

/// Returns the literals that the arms of a `match` evaluate to. Patterns do not count.
fn arm_results(arms: &[Token]) -> impl Iterator<Item = &str> {
    arms.split(|token| token.is("=>")).skip(1).filter_map(leading_literal)
}

/// Returns the names of the `match` or array that has all `anchors`. If several tables have them,
/// each must have a name for it to count.
fn table_with(lists: Vec<&[Token]>, anchors: &str) -> Names {
    let tables = lists.into_iter().flatten().map(|token| match token {
        Token::Group(Brace, arms) => arm_results(arms).collect(),
        Token::Group(Bracket, elements) => {
            split_commas(elements).filter_map(leading_literal).collect()
        }
        _ => BTreeSet::new(),
    });
    let tables = tables.filter(|table| anchors.split(' ').all(|anchor| table.contains(anchor)));
    let common = tables.reduce(|common, table| &common & &table).unwrap_or_default();
    common.into_iter().map(str::to_owned).collect()
}

/// Returns the literal values of `key` in `json!` objects.
fn json_values(lists: Vec<&[Token]>, key: &str) -> Names {
    let pairs = lists.into_iter().flat_map(|tokens| tokens.windows(3));
    let pairs = pairs.filter(|pair| pair[0].text() == Some(key) && pair[1].is(":"));
    pairs.filter_map(|pair| pair[2].text()).map(str::to_owned).collect()
}

/// Returns `TYPE PATH` for each field of the `json!` objects that have a literal `"type"`.
fn webhook_fields(lists: Vec<&[Token]>) -> Names {
    fn add_paths(prefix: &str, object: &[Token], paths: &mut Names) {
        for entry in split_commas(object) {
            if let [key, _colon, value, ..] = entry
                && let Some(key) = key.text()
            {
                paths.insert(format!("{prefix}{key}"));
                add_paths(
                    &format!("{prefix}{key}."),
                    value.group(Brace).unwrap_or_default(),
                    paths,
                );
            }
        }
    }
    let mut paths = Names::new();
    for object in lists {
        for event_type in json_values(vec![object], "type") {
            add_paths(&format!("{event_type} "), object, &mut paths);
        }
    }
    paths
}

fn is_upper_case_code(text: &str) -> bool {
    text.len() >= 3 && text.bytes().all(|byte| byte.is_ascii_uppercase() || byte == b'_')
}

/// Returns the upper-case literals that are the argument before the message in a call such as
/// `Error::new(status, "CODE", message)`, the result of a match arm, or the value of `"code"`.
fn http_error_codes(lists: Vec<&[Token]>) -> Names {
    let mut codes = Vec::new();
    for tokens in &lists {
        codes.extend(arm_results(tokens));
        for call in tokens.windows(3).filter(|call| call[0].is("::")) {
            let arguments: Vec<_> =
                split_commas(call[2].group(Parenthesis).unwrap_or_default()).collect();
            if let [.., [code], _message] = arguments[..] {
                codes.extend(code.text());
            }
        }
    }
    let mut codes: Names = codes.into_iter().map(str::to_owned).collect();
    codes.extend(json_values(lists, "code"));
    codes.retain(|code| is_upper_case_code(code));
    codes
}

/// Returns the upper-case first words of the messages in the server's Redis modules, which are
/// those with `redis` in their path.
fn redis_error_prefixes(modules: &[Module]) -> Names {
    let is_redis = |module: &&Module| match module.package.as_str() {
        "" | "redis-import" => false,
        package => package == "redis" || module.path.contains("redis"),
    };
    let tokens = token_lists(modules.iter().filter(is_redis)).into_iter().flatten();
    let words = tokens.filter_map(|token| match token {
        Token::Text(text) | Token::Bytes(text) => text.trim_start_matches('-').split_once(' '),
        _ => None,
    });
    let words = words.map(|(word, _)| word).filter(|word| !NOT_REDIS_PREFIXES.contains(word));
    words.filter(|word| is_upper_case_code(word)).map(str::to_owned).collect()
}

#[test]
fn released_enumerations_keep_their_names() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let current = current_names(&load_product(root));
    if std::env::var_os("TOLLKEEPER_TEST_RECORD").is_some() {
        let header = "# Recorded by tests/released_names.\n# enumeration: name\n".to_owned();
        let text = current.iter().fold(header, |text, line| text + line + "\n");
        fs::write(root.join(LIST), text).unwrap();
    }

    let list = fs::read_to_string(root.join(LIST)).unwrap();
    let released: Names =
        list.lines().filter(|line| !line.starts_with('#')).map(str::to_owned).collect();
    let removed: Vec<_> = released.difference(&current).collect();
    assert!(
        removed.is_empty(),
        "these released names are gone: {removed:#?}\n\
         Programs compare them, so restore them. Rust identifiers may change, but the emitted text \
         may not: use `#[serde(rename = \"...\")]`, or keep the literal. If a name is still \
         emitted and only its table has a new form or crate, update \
         tests/released_names/main.rs. Do not edit the release's list."
    );

    let mut undeclared: Vec<_> = current.difference(&released).map(String::as_str).collect();
    undeclared.retain(|line| line.starts_with(HTTP_CODES) || line.starts_with(REDIS_PREFIXES));
    undeclared.retain(|line| !UNRELEASED.contains(line));
    assert!(
        undeclared.is_empty(),
        "the last release lacks these names: {undeclared:#?}\n\
         If an existing error got a new name, restore the old one. If the error is new, add the \
         line to `UNRELEASED` in tests/released_names/main.rs."
    );
}

#[test]
fn a_name_counts_only_in_its_table() {
    let source = r#"
        // A => "comment"
        const OTHER: &str = "elsewhere";
        fn name() { match x { A => "a", B => { "b" } C => Some("c"), "pattern" => f("argument") } }
        fn unrelated() { match x { A => "b", B => "unrelated" } }
        fn alarms() { [("d", f("text")), ("e", None)] }
        #[cfg(test)] const COPY: [&str; 2] = ["f", "test"];"#;
    let modules = load_example(source);
    let table = |anchors| Vec::from_iter(table_with(token_lists(&modules), anchors)).join(" ");
    assert_eq!(["a", "d", "f"].map(table), ["a b c", "d e", ""]);
}

#[test]
fn an_http_error_code_counts_only_where_it_is_emitted() {
    let source = r#"fn f() {
        // Error::new(status, "COMMENT", message)
        Error::new(status, "NEW", format!("{}, {}", a, b));
        Self::bad_request("SHORT", "message");
        json!({ "code": "JSON", "method": "GET" });
        match code { "PATTERN" => { "ARM" } _ if code == "COMPARED" => reply::simple(out, "PONG") }
    }"#;
    let codes = http_error_codes(token_lists(&load_example(source)));
    assert_eq!(Vec::from_iter(codes), ["ARM", "JSON", "NEW", "SHORT"]);
}

#[test]
fn redis_prefixes_come_from_the_messages_of_redis_modules() {
    let source = r#"
        mod redis { enum E { #[error("OOM {0}")] Full } fn f() { ["-NOAUTH a", b"ERR a", "PING", "No code"] } }
        mod other { const TEXT: &str = "ELSEWHERE text"; }"#;
    let prefixes = redis_error_prefixes(&load_example(source));
    assert_eq!(Vec::from_iter(prefixes), ["ERR", "NOAUTH", "OOM"]);
}

#[test]
fn a_serde_alias_is_not_an_emitted_name() {
    #[derive(Serialize, serde::Deserialize)]
    #[serde(rename_all = "snake_case")]
    enum Example {
        #[serde(alias = "old_name")]
        NewName,
        WithValue(u64),
    }
    assert_eq!(Vec::from_iter(serialized_variants::<Example>()), ["new_name", "with_value"]);
}
