//! Searches the shipped source for three discouraged patterns that clippy cannot detect. See
//! `clippy.toml` for the others.
//!
//! The searches are textual, and assume rustfmt's formatting. Tests, the simulation and the test
//! kit are exempt.

use std::fs;
use std::path::{Path, PathBuf};

/// The crates that are not shipped.
const EXEMPT_CRATES: [&str; 2] = ["sim", "testkit"];

/// Turns on the lints of `clippy.toml` for the code that a crate ships.
const LINTS: &str =
    "#![cfg_attr(not(test), warn(clippy::disallowed_names, clippy::too_many_lines))]";

struct DiscouragedPattern {
    advice: &'static str,
    /// Returns where each occurrence begins in a text.
    find: fn(&str) -> Vec<usize>,
    wrong: &'static [&'static str],
    right: &'static [&'static str],
}

const DISCOURAGED_PATTERNS: [DiscouragedPattern; 3] = [
    DiscouragedPattern {
        advice: "pass parameters one by one, or as a struct",
        find: packed_parameters,
        wrong: &["fn f((a, b): (u8, u8)) {}", "fn f<F: Fn(u8)>(\n&self,\nc: (&A, u8),\n) {}"],
        right: &["fn f(a: u8) -> (u8, u8) {}", "fn f(a: &[(u8, u8)], b: impl Fn(u8, u8)) {}"],
    },
    DiscouragedPattern {
        advice: "give the error a type",
        find: text_errors,
        wrong: &[
            "-> Result<u8, String>",
            "Result<Vec<(u8, fn() -> u8)>, String>",
            "Result<\nu8,\nString,\n>",
        ],
        right: &["Result<String, Error>", "Result<Map<u8, String>, Error>", "io::Result<String>"],
    },
    DiscouragedPattern {
        advice: "give each binding a `let` of its own",
        find: packed_bindings,
        wrong: &[
            "let (a, mut b) = (1, f(2));",
            "let (a, b): (u8, _) =\n(1, 2);",
            "let (Some(a), b) = (c, d) else {",
        ],
        right: &["let (a, b) = f(1, 2);", "let (a, b) = (c + 1).split();", "let a = (1, 2);"],
    },
];

#[test]
fn the_product_has_none_of_the_habits() {
    let sources = sources();
    assert!(sources.len() > 500, "only {} files were found", sources.len());

    let mut findings = Vec::new();
    for (path, text) in &sources {
        for pattern in DISCOURAGED_PATTERNS {
            for start in (pattern.find)(text) {
                let line = text[..=start].lines().count();
                findings.push(format!("{}:{line}: {}", path.display(), pattern.advice));
            }
        }
    }
    assert!(findings.is_empty(), "\n{}\n", findings.join("\n"));
}

#[test]
fn each_crate_of_the_product_turns_on_the_lints() {
    for root in roots() {
        assert!(
            fs::read_to_string(&root).unwrap().contains(LINTS),
            "{} lacks {LINTS}",
            root.display()
        );
    }
}

#[test]
fn each_habit_is_found_and_nothing_else() {
    for pattern in DISCOURAGED_PATTERNS {
        for text in pattern.wrong {
            assert_eq!((pattern.find)(text).len(), 1, "{text}");
        }
        for text in pattern.right {
            assert_eq!((pattern.find)(text), [0; 0], "{text}");
        }
    }
}

fn roots() -> Vec<PathBuf> {
    let mut roots = vec![PathBuf::from("src/main.rs"), PathBuf::from("protocol/src/lib.rs")];
    for entry in fs::read_dir("crates").unwrap() {
        let directory = entry.unwrap().path();
        if !EXEMPT_CRATES.iter().any(|name| directory.ends_with(name)) {
            roots.push(directory.join("src/lib.rs"));
        }
    }
    roots
}

/// The product's files, each with its text up to its tests. Comments are empty lines.
fn sources() -> Vec<(PathBuf, String)> {
    let mut paths = roots();
    let mut sources = Vec::new();
    while let Some(path) = paths.pop() {
        let mut text = String::new();
        let mut is_for_tests = false;
        for line in fs::read_to_string(&path).unwrap().lines() {
            if line.trim().starts_with("//") || line.starts_with("#[") {
                is_for_tests |= line.starts_with("#[cfg(")
                    && !line.starts_with("#[cfg(not(")
                    && ["test", "fuzzing", "table_model"].iter().any(|word| line.contains(word));
                text.push('\n');
                continue;
            }

            match line.split(' ').collect::<Vec<_>>()[..] {
                [.., "mod", _, "{"] if is_for_tests => break,
                [.., "mod", name] if !is_for_tests => {
                    paths.push(module_file(&path, name.trim_end_matches(';')))
                }
                _ => {}
            }
            is_for_tests = false;
            text.extend([line, "\n"]);
        }
        sources.push((path, text));
    }
    sources.sort();
    sources
}

/// The file of a module that the file `parent` declares.
fn module_file(parent: &Path, name: &str) -> PathBuf {
    let is_root = ["lib.rs", "main.rs", "mod.rs"].iter().any(|root| parent.ends_with(root));
    let module =
        if is_root { parent.with_file_name(name) } else { parent.with_extension("").join(name) };
    let file = module.with_extension("rs");
    if file.exists() { file } else { module.join("mod.rs") }
}

fn packed_parameters(text: &str) -> Vec<usize> {
    let is_packed = |start: &usize| {
        let mut rest = &text[*start..];
        rest = &rest[rest.find(['<', '(']).unwrap_or(0)..];
        if rest.starts_with('<') {
            rest = list(rest).1;
        }
        let is_tuple = |parameter: &&str| {
            parameter.split_once(": ").is_some_and(|(_, kind)| kind.starts_with('('))
        };
        list(rest).0.iter().any(is_tuple)
    };
    starts(text, "fn ").filter(is_packed).collect()
}

fn text_errors(text: &str) -> Vec<usize> {
    let has_text =
        |start: &usize| list(&text[start + "Result".len()..]).0.get(1) == Some(&"String");
    starts(text, "Result<").filter(has_text).collect()
}

fn packed_bindings(text: &str) -> Vec<usize> {
    let is_packed = |start: &usize| {
        let value = text[*start..].split_once(" =").map_or("", |(_, value)| value.trim_start());
        // In an expression, these two are operators and no brackets.
        let value = value.split(';').next().unwrap_or_default().replace(['<', '>'], "");
        value.starts_with('(') && list(&value).0.len() > 1
    };
    starts(text, "let (").filter(is_packed).collect()
}

fn starts(text: &str, pattern: &str) -> impl Iterator<Item = usize> {
    text.match_indices(pattern).map(|(start, _)| start)
}

/// Splits the list in brackets with which a text begins. Returns its items, and the text after it.
fn list(text: &str) -> (Vec<&str>, &str) {
    let (mut items, mut from, mut depth) = (Vec::new(), 1, 0);
    for (at, letter) in text.char_indices() {
        match letter {
            '(' | '[' | '<' | '{' => depth += 1,
            '>' if text[..at].ends_with('-') => {}
            ')' | ']' | '>' | '}' => depth -= 1,
            _ => {}
        }
        if at > 0 && (depth <= 0 || depth == 1 && letter == ',') {
            items.push(text[from..at].trim());
            from = at + letter.len_utf8();
        }
        if depth <= 0 {
            break;
        }
    }
    (items, text.get(from..).unwrap_or_default())
}
