//! A ratchet for four habits that the source should lose. Their counts may only fall.
//!
//! These are text searches, and rely on rustfmt. To see the places, run
//! `cargo test --test dialect -- --nocapture`.
#![allow(clippy::print_stdout, reason = "the places are for people to read")]

use std::fs;
use std::path::PathBuf;

/// All Rust files in these folders count, tests included.
const FOLDERS: [&str; 5] = ["src", "crates", "protocol", "tests", "benches"];

const FUNCTION_LINES_MAX: usize = 70;

struct Habit {
    what: &'static str,
    instead: &'static str,
    /// Lower it when you have mended a place. Never raise it.
    count: usize,
    /// Returns where the places begin in a text.
    find: fn(&str) -> Vec<usize>,
}

const HABITS: [Habit; 4] = [
    Habit {
        what: "closure parameters called `of` or `it`",
        instead: "name a parameter for what it is",
        count: 563,
        find: vague_parameters,
    },
    Habit {
        what: "functions that pack parameters into a tuple",
        instead: "pass them one by one, or as a struct",
        count: 81,
        find: packed_parameters,
    },
    Habit {
        what: "results whose error is a `String`",
        instead: "give the error a type",
        count: 271,
        find: text_errors,
    },
    Habit {
        what: "functions of more than 70 lines",
        instead: "move a step into a function of its own",
        count: 69,
        find: long_functions,
    },
];

#[test]
fn the_counts_only_fall() {
    let (sources, mut findings) = (sources(), Vec::new());
    for Habit { what, instead, count, find } in HABITS {
        let mut found = 0;
        for (path, text) in &sources {
            for start in find(text) {
                println!("{}:{}: {what}", path.display(), text[..=start].lines().count());
                found += 1;
            }
        }
        if found > count {
            findings.push(format!("there are {found} {what}, and {count} are allowed; {instead}"));
        } else if found < count {
            findings.push(format!("only {found} {what} are left; lower the count in {}", file!()));
        }
    }
    assert!(findings.is_empty(), "\n{}\n", findings.join("\n"));
}

#[test]
fn each_habit_is_found_and_nothing_else() {
    let function =
        |lines: usize| format!("    fn f() {{\n{}    }}\n", "        {}\n".repeat(lines - 2));
    let (long, short) = (function(71), format!("    fn g();\n{}", function(70)));
    let examples: [(&[&str], &[&str]); 4] = [
        (
            &["a.map(|of| 1)", "|&it: &u8| 1", "move |sum, (_, mut of)| 1", "let f = |it| {"],
            &["a.map(|item| it)", "a || it || b", "a | of | b", "|of_all| of.map(|part| 1)"],
        ),
        (
            &["fn f((a, b): (u8, u8)) {}", "fn f<F: Fn(u8)>(\n&self,\nc: (&A, u8),\n) {}"],
            &["fn f(a: u8) -> (u8, u8) {}", "fn f(a: &[(u8, u8)], b: impl Fn(u8, u8)) {}"],
        ),
        (
            &[
                "-> Result<u8, String>",
                "Result<Vec<(u8, fn() -> u8)>, String>",
                "Result<\nu8,\nString,\n>",
            ],
            &["Result<String, Error>", "Result<Map<u8, String>, Error>", "io::Result<String>"],
        ),
        (&[&long], &[&short]),
    ];
    for (habit, (wrong, right)) in HABITS.iter().zip(examples) {
        wrong.iter().for_each(|text| assert_eq!((habit.find)(text).len(), 1, "{text}"));
        right.iter().for_each(|text| assert_eq!((habit.find)(text), [0; 0], "{text}"));
    }
}

/// The files with their texts, in which comments are empty lines.
fn sources() -> Vec<(PathBuf, String)> {
    let (mut paths, mut sources) = (FOLDERS.map(PathBuf::from).to_vec(), Vec::new());
    while let Some(path) = paths.pop() {
        if path.is_dir() && !path.ends_with("target") {
            paths.extend(fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path()));
        } else if path.extension().is_some_and(|ending| ending == "rs") && !path.ends_with(file!())
        {
            let text = fs::read_to_string(&path).unwrap();
            let lines =
                text.lines().map(|line| if line.trim().starts_with("//") { "" } else { line });
            sources.push((path, lines.collect::<Vec<_>>().join("\n")));
        }
    }
    sources.sort();
    sources
}

fn vague_parameters(text: &str) -> Vec<usize> {
    let is_vague = |start: &usize| {
        // As an operator, a bar has a space after it. So has the bar that ends the parameters.
        let parameters = text[start + 1..].split(['|', '\n']).next().unwrap_or_default();
        let mut words = parameters.split(|letter: char| !letter.is_alphanumeric() && letter != '_');
        !parameters.starts_with(' ') && words.any(|word| word == "of" || word == "it")
    };
    starts(text, "|").filter(is_vague).collect()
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

fn long_functions(text: &str) -> Vec<usize> {
    let is_long = |start: &usize| {
        let from = text[..*start].rfind('\n').map_or(0, |end| end + 1);
        let indent = |line: &str| line.len() - line.trim_start().len();
        let own = indent(&text[from..]);
        let is_last = |line: &str| indent(line) == own && line.ends_with(['}', ';']);
        text[from..].lines().position(is_last).is_some_and(|last| last >= FUNCTION_LINES_MAX)
    };
    starts(text, "fn ").filter(is_long).collect()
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
