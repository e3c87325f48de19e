//! Runs the scripted steps in the `format_*.txt` files.
//!
//! Each line has a verb and its arguments, optionally followed by `=>` and the expected result.
//! Single quotes enclose an argument that contains spaces.
//!
//! | Verb | Arguments | Expected result |
//! | --- | --- | --- |
//! | `ask` | A command that uses the binary protocol | `NAME=VALUE` or `NAME=MIN..MAX`, where the name is a response field, a limit (for its remaining units) or `LIMIT/FIELD` |
//! | `operate` | A command that uses the admin port | Strings that the JSON output must contain, or with `!` must not contain |
//! | `rows` | Comma-separated fields, and an admin command that prints one line per row | Those fields of all rows, sorted, or `none` |
//! | `post` | A path and a body for the admin port | |
//! | `redis` | Commands separated by `;`, sent on one connection | The values of all replies |
//!
//! `NAME=FIELD` before the verb saves a response field, which later lines can use as `$NAME`.
//! `$round` is the name of the round.

use serde_json::{Value, json};
use tollkeeper_testkit::{Daemon, command_for, http, run};

use crate::compatibility::redis_upgrade::send_commands;

/// Runs steps against one server.
pub(super) struct Steps<'a> {
    /// The data format whose file has the steps.
    pub(super) format: u8,
    /// The binary that sends the commands.
    pub(super) client: &'a str,
    pub(super) daemon: &'a Daemon,
    pub(super) round: &'a str,
}

impl Steps<'_> {
    /// Runs the steps below a heading. Returns `kept` with the fields that they have kept.
    pub(super) fn run(&self, heading: &str, kept: &Value) -> Value {
        let path = format!(
            "{}/tests/it/compatibility/releases/format_{}.txt",
            env!("CARGO_MANIFEST_DIR"),
            self.format
        );
        let text = std::fs::read_to_string(path).unwrap();
        let (_, rest) = text.split_once(&format!("\n[{heading}]\n")).unwrap();
        let lines = rest.lines().take_while(|line| !line.starts_with('['));
        let (mut kept, mut wrong) = (kept.clone(), Vec::new());
        for line in lines.filter(|line| !line.is_empty() && !line.starts_with('#')) {
            let line = self.filled(line, &kept);
            let (step, expected) = line.split_once(" => ").unwrap_or((&line, ""));
            let mut step = words(step);
            let keep = step[0].split_once('=').inspect(|_| _ = step.remove(0));
            let answer = self.send(step[0], &step[1..]);
            if !is_as_expected(step[0], &answer, expected) {
                wrong.push(format!("{line}\n    {answer}"));
            }
            if let Some((name, field)) = keep {
                kept[name] = answer.pointer(&format!("/{field}")).expect(&line).clone();
            }
        }
        assert!(wrong.is_empty(), "{}", wrong.join("\n"));
        kept
    }

    fn filled(&self, line: &str, kept: &Value) -> String {
        let mut line = line.replace("$round", self.round);
        for (name, value) in kept.as_object().unwrap() {
            line = line.replace(&format!("${name}"), value.as_str().unwrap());
        }
        line
    }

    fn send(&self, verb: &str, words: &[&str]) -> Value {
        let command = |flag: &str, address: String| {
            let mut command = command_for(self.client, words);
            let output = run(command.args(["--json", flag, &address]).env("USER", "ops"));
            // A denial exits with 1.
            assert!(output.code < 2, "{words:?}: {output:?}");
            output.json().pop().unwrap()
        };
        match verb {
            "ask" => command("--server", self.daemon.address.to_string()),
            "operate" => command("--admin", self.daemon.admin.to_string()),
            "rows" => json!({ "reply": self.rows(words[0], &words[1..]) }),
            "post" => {
                let response = http::post(self.daemon.admin, words[0], words[1]);
                assert_eq!(response.status, 200, "{words:?}: {}", response.body);
                response.json()
            }
            "redis" => {
                let commands: Vec<&[&str]> = words.split(|word| *word == ";").collect();
                json!({ "reply": send_commands(self.daemon.address_for("resp"), &commands).unwrap() })
            }
            _ => panic!("`{verb}` is no verb"),
        }
    }

    fn rows(&self, fields: &str, words: &[&str]) -> String {
        let mut command = command_for(self.client, words);
        let output = run(command.args(["--json", "--admin", &self.daemon.admin.to_string()]))
            .assert_success();
        let mut rows = Vec::new();
        for row in output.json() {
            let cells: Vec<String> = fields.split(',').map(|field| cell(&row, field)).collect();
            rows.push(cells.join(","));
        }
        rows.sort();
        if rows.is_empty() { "none".to_owned() } else { rows.join(" ") }
    }
}

fn cell(row: &Value, field: &str) -> String {
    match row.pointer(&format!("/{field}")) {
        Some(Value::String(text)) => text.clone(),
        Some(value) => value.to_string(),
        None => format!("no {field}"),
    }
}

fn words(text: &str) -> Vec<&str> {
    let mut words = Vec::new();
    for (place, part) in text.split('\'').enumerate() {
        match place % 2 {
            0 => words.extend(part.split_whitespace()),
            _ => words.push(part),
        }
    }
    words
}

fn is_as_expected(verb: &str, answer: &Value, expected: &str) -> bool {
    let has_text = |text: &str| answer.to_string().contains(text);
    match verb {
        _ if expected.is_empty() => answer["decision"] != "deny",
        "redis" | "rows" => answer["reply"] == expected,
        "ask" => words(expected).iter().all(|pair| has_value(answer, pair)),
        _ => words(expected).iter().all(|text| match text.strip_prefix('!') {
            Some(text) => !has_text(text),
            None => has_text(text),
        }),
    }
}

fn has_value(answer: &Value, pair: &str) -> bool {
    let (name, expected) = pair.split_once('=').unwrap();
    let (name, field) = name.split_once('/').unwrap_or((name, "remaining"));
    let is_named = |limit: &&Value| match name.split_once('.') {
        Some((name, window)) => limit["name"] == name && limit["window"] == window,
        None => limit["name"] == name,
    };
    let limit = answer["limits"].as_array().into_iter().flatten().find(is_named);
    let found = limit.map_or(&answer[name], |limit| &limit[field]);
    let Some(number) = found.as_u64() else { return found == expected };
    let (min, max) = expected.split_once("..").unwrap_or((expected, expected));
    (min.parse().unwrap()..=max.parse().unwrap()).contains(&number)
}
