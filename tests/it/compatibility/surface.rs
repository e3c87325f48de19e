//! Tests that no released command, flag, environment variable, config key, route, JSON field or
//! metric has been removed, so that programs written against a release keep working.
//! `tests/released_names` covers log events, error codes and other names that a scenario cannot
//! trigger exhaustively.
//!
//! Each release has a list of names in `tests/fixtures/releases/COMMIT/surface.txt`, which the same
//! code records and checks. To add a release, build its binary, add the release to [`RELEASES`],
//! and run:
//!
//! ```text
//! SURFACE_BINARY=/path/to/tollkeeper SURFACE_RECORD=COMMIT \
//!     cargo test --workspace --test it compatibility::surface::no_name
//! ```
//!
//! Recording fails if [`scenario`] has no step for one of the binary's routes or `--json` commands.
//! Without `SURFACE_RECORD`, the test compares the given binary with the lists.
//!
//! A list groups its names under headings:
//!
//! | Heading | Names |
//! | --- | --- |
//! | `command serve` | `-h`, `--policy=` (takes a value), `--restore=latest`, `$VARIABLE`, and `2=off` for a value of the second argument |
//! | `config` | `workers:integer` |
//! | `route admin /v1/status` | The route's methods |
//! | `request …`, `answer …` | `limits[].name:string`, and for some fields a value such as `decision=deny`. The type is `any` if the field was null or depends on timing |
//! | `metrics …` | `name:counter`, `name{label}` and `name{label=value}` |
//! | `starts with`, `variables of all clients` | Values and variables that can be found only by running the binary |

mod chart;
mod declared;
mod scenario;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io::Write;
use std::path::PathBuf;

use tollkeeper_testkit::{Directory, binary};

use crate::compatibility::releases::RELEASES;

/// Names of a release that may be gone.
struct Exception {
    /// `None` for all releases.
    release: Option<&'static str>,
    /// The start of the names.
    names: &'static str,
    /// The name that must stand under the same heading instead.
    instead: &'static str,
}

const EXCEPTIONS: [Exception; 7] = [
    // Prometheus reserves the label `quantile` for summaries. The series themselves are unchanged.
    Exception {
        release: None,
        names: "tollkeeper_cluster_commit_seconds:gauge",
        instead: "tollkeeper_cluster_commit_seconds:summary",
    },
    // Only a hash of an identity's value is kept, because the value is often an API key.
    Exception {
        release: Some("4ba7ea8"),
        names: "identities[].value:",
        instead: "identities[].hash:string",
    },
    // `counters` of `policy diff` has other words in 406ee3e. Where the two releases give one name
    // different meanings, 406ee3e holds.
    Exception { release: Some("4ba7ea8"), names: "counters=survive", instead: "survive:boolean" },
    Exception { release: Some("4ba7ea8"), names: "counters=restart", instead: "counters=new" },
    Exception { release: Some("4ba7ea8"), names: "counters=begin", instead: "change=added" },
    Exception { release: Some("4ba7ea8"), names: "counters=end", instead: "counters=gone" },
    // This variable and `TOLLKEEPER_ADVERTISE_CLIENTS` never had an effect. The scenario's clusters
    // start with both.
    Exception {
        release: Some("4ba7ea8"),
        names: "$TOLLKEEPER_ADVERTISE",
        instead: "$TOLLKEEPER_CLUSTER",
    },
];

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

fn list_of(release: &str) -> PathBuf {
    [env!("CARGO_MANIFEST_DIR"), "tests/fixtures/releases", release, "surface.txt"].iter().collect()
}

fn is_excepted(release: &str, found: &Surface, heading: &str, name: &str) -> bool {
    let fits = |exception: &Exception| {
        exception.release.is_none_or(|only| only == release) && name.starts_with(exception.names)
    };
    EXCEPTIONS.iter().any(|exception| fits(exception) && found.has(heading, exception.instead))
}

fn record(release: &str, binary: &str) {
    let (mut found, refusals) = scenario::observe(binary, &Surface::default());
    declared::observe(binary, &Directory::new("surface-record"), &mut found);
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
    let (list, found) = (list_of(release), found.shortened());
    std::fs::create_dir_all(list.parent().unwrap()).unwrap();
    let text = format!(
        "# Recorded from the program of {release} by tests/it/compatibility/surface.rs.\n{found}"
    );
    std::fs::write(list, text).unwrap();
    let _ = writeln!(std::io::stderr(), "these steps were refused:\n{refusals}");
}

#[test]
fn no_name_of_a_release_is_gone() {
    let binary = std::env::var("SURFACE_BINARY").unwrap_or_else(|_| binary().to_owned());
    if let Ok(release) = std::env::var("SURFACE_RECORD") {
        return record(&release, &binary);
    }
    let texts = RELEASES.map(|(release, _)| std::fs::read_to_string(list_of(release)).unwrap());
    let directory = Directory::new("surface-names");
    let (mut found, refusals) = scenario::observe(&binary, &Surface::parse(&texts.concat()));
    declared::observe(&binary, &directory, &mut found);
    let mut report = String::new();
    for ((release, _), text) in RELEASES.iter().zip(&texts) {
        let removed = Surface::parse(text).filter(|heading, name| {
            !found.has(heading, name)
                && !is_excepted(release, &found, heading, name)
                && !declared::is_hidden(&binary, &directory, &found, heading, name)
        });
        if !removed.0.is_empty() {
            report += &format!("\n== gone since {release}:\n{removed}");
        }
    }
    assert!(report.is_empty(), "{report}\n== refused steps:\n{refusals}");
}

#[test]
fn names_that_never_existed_do_not_pass_as_hidden() {
    let directory = Directory::new("surface-unknown");
    let unknown = Surface::parse(
        "command serve\n --unknown --unknown= -Z --policy --keep-log= --restore=oldest $TOLLKEEPER_NO\n\
         command override unknown\n --help\n\
         command cluster emergency\n 2=perhaps $TOLLKEEPER_NO\n\
         config\n unknown:string workers:string\n",
    );
    let none = Surface::default();
    let is_hidden =
        |heading: &str, name: &str| declared::is_hidden(binary(), &directory, &none, heading, name);
    assert_eq!(unknown.filter(is_hidden), none);
}
