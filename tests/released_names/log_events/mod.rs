//! Checks that every released log event keeps its target and fields.
//!
//! Operators filter by target and query by field, but both can change without an edit to the event:
//! a field is named after a variable, and the target is the module path.
//!
//! Events have no identifiers, and their messages may be reworded. Each released event must
//! therefore be matched with a distinct current event that has the same target and at least the
//! same fields. An unchanged message also identifies its event. After a rewording, the test cannot
//! detect two events with equal fields that swap targets, or a new event that replaces one with the
//! same target and fields.
//!
//! Log levels are not guaranteed, and are listed only to help locate an event.

mod extract;

use std::collections::BTreeSet;
use std::fmt;

use serde_json::Value;
use tollkeeper_testkit::{Fleet, StartingDaemon, command};

use crate::{PRODUCT, RELEASES, read_list, record_if_requested};

const LIST: &str = "log-events.txt";

const ADVICE: &str = "\
Log targets and field names are part of the compatibility promise.
- If you renamed a variable, keep the field's name: `logging::warn!(old_name = new_variable, ...)`.
- If you moved code or renamed a module, pin the target: `logging::warn!(target: LOG_TARGET, ...)`,
  with `const LOG_TARGET: &str = \"tollkeeper::old::path\";`.
- If you merged or removed events, restore them.
Do not edit the release's list.";

#[derive(Debug)]
struct Event {
    target: String,
    level: String,
    /// Sorted, and without `message`.
    fields: Vec<String>,
    /// The format string.
    message: String,
    /// The file and the line. Empty for a released event.
    location: String,
}

impl Event {
    fn parse(line: &str) -> Self {
        let mut columns = line.splitn(4, '|').map(|column| column.trim().to_owned());
        let [target, level, fields, message] = [(); 4].map(|()| columns.next().expect(line));
        let fields = fields.split_terminator(',').map(str::to_owned).collect();
        Self { target, level, fields, message, location: String::new() }
    }

    fn has_names_of(&self, other: &Self) -> bool {
        self.target == other.target && other.fields.iter().all(|field| self.fields.contains(field))
    }

    /// Whether both have the same message, and it is more than a placeholder such as `{error}`.
    fn has_message_of(&self, other: &Self) -> bool {
        self.message == other.message && self.message.contains(' ')
    }
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { target, level, fields, message, .. } = self;
        write!(f, "{target} | {level} | {} | {message}", fields.join(","))
    }
}

fn current_events() -> Vec<Event> {
    extract::events(&PRODUCT).unwrap_or_else(|errors| {
        panic!(
            "cannot extract these log events:\n{errors}\nWrite them as `logging::warn!(field, \
             \"message\")`, or extend tests/released_names/log_events/extract.rs."
        )
    })
}

/// A maximum bipartite matching of released events to current ones.
struct Matching {
    /// For each released event, the current events that may stand for it.
    candidates: Vec<Vec<usize>>,
    /// For each current event, the released event that it stands for.
    partners: Vec<Option<usize>>,
}

impl Matching {
    /// Finds a partner for a released event along an augmenting path.
    fn assign(&mut self, released: usize, visited: &mut BTreeSet<usize>) -> bool {
        for current in self.candidates[released].clone() {
            if visited.insert(current)
                && self.partners[current].is_none_or(|other| self.assign(other, visited))
            {
                self.partners[current] = Some(released);
                return true;
            }
        }
        false
    }
}

/// Returns the released events that have no partner, and the current events that have none.
fn unmatched<'e>(released: &'e [Event], current: &'e [Event]) -> (Vec<&'e Event>, Vec<&'e Event>) {
    let is_unchanged = |event: &Event| {
        let count = |all: &[Event]| all.iter().filter(|other| other.has_message_of(event)).count();
        count(current) >= count(released).max(1)
    };
    let candidates = released.iter().map(|event| {
        let is_unchanged = is_unchanged(event);
        let fits = |other: &Event| {
            other.has_names_of(event) && (!is_unchanged || other.has_message_of(event))
        };
        (0..current.len()).filter(|index| fits(&current[*index])).collect()
    });
    let mut matching =
        Matching { candidates: candidates.collect(), partners: vec![None; current.len()] };

    // The order decides only which event is reported. Events with fewer candidates go first.
    let mut order: Vec<usize> = (0..released.len()).collect();
    order.sort_by_key(|index| matching.candidates[*index].len());
    order.retain(|index| !matching.assign(*index, &mut BTreeSet::new()));
    let unused = current.iter().zip(matching.partners).filter(|(_, partner)| partner.is_none());
    (
        order.iter().map(|index| &released[*index]).collect(),
        unused.map(|(event, _)| event).collect(),
    )
}

#[test]
fn released_events_keep_their_targets_and_fields() {
    let current = current_events();
    let mut lines: Vec<String> = current.iter().map(Event::to_string).collect();
    lines.sort();
    record_if_requested(LIST, "target | level | fields | message", lines.into_iter());

    for release in RELEASES {
        let released: Vec<_> =
            read_list(release, LIST).iter().map(|entry| Event::parse(entry)).collect();
        assert!(released.len() > 100, "the list of {release} is incomplete");
        let (missing, unused) = unmatched(&released, &current);
        let missing: Vec<_> = missing.iter().map(|event| format!("  {event}")).collect();
        let unused: Vec<_> =
            unused.iter().map(|entry| format!("  {}: {entry}", entry.location)).collect();
        assert!(
            missing.is_empty(),
            "\nThese events of {release}, or others with the same target and fields, are gone:\n\
             {}\nThese current events match no released one:\n{}\n{ADVICE}\n",
            missing.join("\n"),
            unused.join("\n"),
        );
    }
}

/// Returns the debug logs of a single node and of a cluster that loses a node.
fn real_logs() -> String {
    const POLICY: &str =
        "schema = 1\n[api.shop.limit]\nall = { per = [\"user\"], bucket = \"1/day\" }";
    const FILTER: (&str, &str) = ("TOLLKEEPER_LOG", "tollkeeper=debug");
    let mut fleet = Fleet::plan("released-names", POLICY, 3);
    fleet.environment.fill(vec![(FILTER.0.into(), FILTER.1.into())]);

    let mut serve = command(["serve", "--listen", "127.0.0.1:0", "--policy", &fleet.policy]);
    serve.args(["--data", "single"]).current_dir(&fleet.directory.0).envs([FILTER]);
    // This obsolete setting makes the binary's own crate log, which uses `tracing` directly.
    let single =
        StartingDaemon::spawn(serve.env("TOLLKEEPER_ADVERTISE", "127.0.0.1:1")).wait_ready();
    assert_eq!(single.client_command(&["check", "shop", "/", "user=ann", "--count", "2"]).code, 1);
    single.admin_command(&["override", "set", "shop.all", "user=bob", "2/day"]).assert_success();
    single.admin_command(&["snapshot", "now"]).assert_success();
    single.terminate();
    let mut logs = vec![single.wait().1];

    fleet.init(3);
    fleet.leader_command(&["cluster", "snapshot"]);
    logs.push(fleet.stop(fleet.leader()));
    logs.extend(fleet.running().into_iter().map(|node| fleet.node(node).log()));
    logs.join("\n")
}

/// Whether `text` has the literal parts of a format string, in their order.
fn fits_format(format: &str, text: &str) -> bool {
    let mut rest = text;
    format
        .split(['{', '}'])
        .step_by(2)
        .all(|literal| rest.split_once(literal).inspect(|(_, after)| rest = after).is_some())
}

#[test]
fn the_extractor_agrees_with_a_real_log() {
    let events = current_events();
    let mut seen = BTreeSet::new();
    for line in real_logs().lines().filter(|line| line.starts_with('{')) {
        let json: Value = serde_json::from_str(line).unwrap();
        assert!(json.get("span").is_none(), "the extractor does not know spans: {line}");
        let fields = json["fields"].as_object().unwrap();
        // A field whose value is `None` is not logged, so the line may have fewer fields.
        let event = events.iter().find(|event| {
            json["target"] == *event.target
                && json["level"] == *event.level
                && fields.keys().all(|name| name == "message" || event.fields.contains(name))
                && fits_format(&event.message, fields["message"].as_str().unwrap())
        });
        seen.insert(&event.unwrap_or_else(|| panic!("no extracted event fits {line}")).location);
    }
    for directory in ["src/", "crates/node/", "crates/cluster/"] {
        assert!(seen.iter().any(|file| file.starts_with(directory)), "{directory}: {seen:#?}");
    }
    assert!(seen.len() >= 10, "the run has logged too few events: {seen:#?}");
}

/// Counts the unmatched released events. An event is `target|level|fields|message`.
fn count_missing(released: &[&str], current: &[&str]) -> usize {
    let parse = |lines: &[&str]| lines.iter().map(|line| Event::parse(line)).collect::<Vec<_>>();
    unmatched(&parse(released), &parse(current)).0.len()
}

#[test]
fn rewording_and_additions_are_compatible() {
    let released = ["a|INFO|x|old one", "a|INFO|y|old two", "a|INFO||old three"];
    let current = ["a|INFO|x,y|new two", "b|INFO||added", "a|WARN|x,z|new one", "a|INFO|z|new 3"];
    assert_eq!(count_missing(&released, &current), 0);
    assert_eq!(count_missing(&["a|INFO||same text"; 2], &["a|INFO||same text", "a|INFO||new"]), 0);
}

#[test]
fn changed_fields_and_targets_are_incompatible() {
    let released = ["a|INFO|x|old one", "a|INFO|x|old two", "b|INFO|x|old three"];
    for changed in ["a|INFO|y|new two", "a|INFO||new two", "b|INFO|x|new two"] {
        let current = ["a|INFO|x|new one", changed, "b|INFO|x|new three"];
        assert_eq!(count_missing(&released, &current), 1, "{changed}");
    }
    let swapped = ["a|INFO|x|old one", "b|INFO|x|old two", "a|INFO|x|old three"];
    assert_eq!(count_missing(&released, &swapped), 2);
}
