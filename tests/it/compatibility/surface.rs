//! Tests that no command, flag, environment variable, config key, route, JSON field or metric of
//! the last release has been removed, so that programs written against its manual keep working.
//! `tests/released_names` covers error codes and other names that a scenario cannot trigger
//! exhaustively.
//!
//! The names are in `tests/fixtures/releases/COMMIT/surface.txt`, which the same code records and
//! checks. To record a new release, add it to `RELEASES` in `releases.rs`, delete the previous
//! release's list, and run:
//!
//! ```text
//! TOLLKEEPER_TEST_LAST_RELEASE=BINARY TOLLKEEPER_TEST_RECORD=1 \
//!     cargo test --workspace --test it compatibility::surface::no_name
//! ```
//!
//! Recording fails if [`scenario`] has no step for one of the binary's routes or `--json` commands.
//! Remove from the list any name that the binary has, but that its manual does not promise.
//!
//! The list groups its names under headings:
//!
//! | Heading | Names |
//! | --- | --- |
//! | `command serve` | `-h`, `--policy=` (takes a value), `--restore=latest`, `$VARIABLE`, and `2=off` for a value of the second argument |
//! | `config` | `workers:integer` |
//! | `route admin /v1/status` | The route's methods |
//! | `request …`, `answer …` | `limits[].name:string`, and for some fields a value such as `decision=deny`. The type is `any` if the field was null or depends on timing |
//! | `metrics …` | `name:counter`, `name{label}` and `name{label=value}` |
//! | `starts with` | Values and variables that can be found only by running the binary |

mod chart;
mod declared;
mod scenario;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io::Write;

use tollkeeper_testkit::{Directory, binary};

use super::releases::{LAST_RELEASE, last_release_binary, last_release_fixture};

const LIST: &str = "surface.txt";

/// Names by their headings.
#[derive(Clone, Debug, Default, PartialEq)]
struct Surface(BTreeMap<String, BTreeSet<String>>);

impl Surface {
    fn add(&mut self, heading: &str, name: impl Into<String>) {
        self.0.entry(heading.to_owned()).or_default().insert(name.into());
    }

    /// A field of any type is also there as `path:any`.
    fn has(&self, heading: &str, name: &str) -> bool {
        let is_it = |own: &String| match name.strip_suffix(":any") {
            Some(path) => own.rsplit_once(':').is_some_and(|(own, _)| own == path),
            None => own == name,
        };
        self.0.get(heading).is_some_and(|names| names.iter().any(is_it))
    }

    /// The part for which `keeps` returns true.
    fn filter(&self, keeps: impl Fn(&str, &str) -> bool) -> Self {
        let mut part = Self::default();
        for (heading, names) in &self.0 {
            for name in names.iter().filter(|name| keeps(heading, name)) {
                part.add(heading, name);
            }
        }
        part
    }

    /// Leaves out the names that others imply: `a.b:string` implies `a:object` and `a.b:any`.
    fn shortened(&self) -> Self {
        self.filter(|heading, name| {
            let implying = match name.rsplit_once(':') {
                Some(("", "object")) => String::new(),
                Some((path, "object")) => format!("{path}."),
                Some((path, "array")) => format!("{path}[]"),
                Some((path, "any")) => format!("{path}:"),
                Some((path, "string")) => format!("{path}="),
                _ => return true,
            };
            !self.0[heading].iter().any(|other| other != name && other.starts_with(&implying))
        })
    }

    fn parse(text: &str) -> Self {
        let (mut surface, mut heading) = (Self::default(), "");
        for line in text.lines().filter(|line| !line.starts_with('#')) {
            match line.starts_with(' ') {
                true => line.split_whitespace().for_each(|name| surface.add(heading, name)),
                false => heading = line,
            }
        }
        surface
    }
}

impl fmt::Display for Surface {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (heading, names) in &self.0 {
            write!(f, "{heading}")?;
            let mut headroom = 0;
            for name in names {
                if name.len() >= headroom {
                    write!(f, "\n   ")?;
                    headroom = 97;
                }
                write!(f, " {name}")?;
                headroom = headroom.saturating_sub(1 + name.len());
            }
            writeln!(f)?;
        }
        Ok(())
    }
}

/// Returns the names of a binary, and the steps that the binary refused.
fn observe(binary: &str) -> (Surface, String) {
    let (mut found, refusals) = scenario::observe(binary);
    declared::observe(binary, &Directory::new("surface-names"), &mut found);
    (found, refusals)
}

fn record(binary: &str) {
    let (found, refusals) = observe(binary);
    let without_step = found.filter(|heading, name| {
        let answer = match (heading.split_once(' '), name) {
            (Some(("command", command)), "--json") => format!("command {command}"),
            (Some(("route", route)), "POST") => route.replacen(' ', " POST ", 1),
            _ => return false,
        };
        !found.0.keys().any(|known| known.starts_with("answer ") && known.ends_with(&answer))
    });
    // The routes for proxies take every method, and their answers are the policy's.
    let without_step = without_step.filter(|heading, _| !found.has(heading, "PUT"));
    assert!(without_step.0.is_empty(), "no step for:\n{without_step}\nrefused:\n{refusals}");
    let header = format!(
        "# Recorded from the binary of {LAST_RELEASE} by tests/it/compatibility/surface.rs."
    );
    std::fs::write(last_release_fixture(LIST), format!("{header}\n{}", found.shortened())).unwrap();
    let _ = writeln!(std::io::stderr(), "these steps were refused:\n{refusals}");
}

#[test]
fn no_name_of_the_last_release_is_gone() {
    if std::env::var_os("TOLLKEEPER_TEST_RECORD").is_some() {
        return record(&last_release_binary().unwrap());
    }
    let released = Surface::parse(&std::fs::read_to_string(last_release_fixture(LIST)).unwrap());
    let (found, refusals) = observe(binary());
    let removed = released.filter(|heading, name| !found.has(heading, name));
    assert!(removed.0.is_empty(), "\n== gone:\n{removed}\n== refused steps:\n{refusals}");
}
