//! `tollkeeper tail`: prints requests as the nodes finish them.
//!
//! One thread per node reads that node's stream, and another subscribes at nodes that are not
//! watched yet. The main thread merges the lines and prints them.

mod format;
mod merge;
mod nodes;

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::process::ExitCode;
use std::sync::mpsc::{Receiver, sync_channel};
use std::time::{Duration, Instant};

use clap::Args;
use serde_json::json;

use crate::admin::bodies::{DroppedLines, TailEvent, TailLine, TailOutcome, TailQuery};
use crate::policy::printable;

use super::http::AdminClient;
use super::request::Attribute;
use super::{CommandResult, EXIT_FAILED, fail, parse_duration_arg, warn};

use merge::Merger;
use nodes::{NodeEvent, Nodes};

/// How many events may wait for the main thread. Beyond that, the nodes drop lines.
const QUEUED_MAX: usize = 4096;

/// How often the main thread looks for lines that are due.
const PRINT_INTERVAL: Duration = Duration::from_millis(25);

/// Print requests as they arrive at any node: checks, reports, reservations and releases, including
/// invalid ones. Send one request through your gateway to see what the gateway asks.
///
/// Values that the policy's `log_attrs` does not list appear as hashes, unless you name them in
/// --show. A node that has more than 1,000 lines per second drops the rest, and the command says
/// how many. Requires the `admin` permission.
///
/// Exits 0 after --for, and 2 if no node can be watched at the start.
#[derive(Args)]
#[command(after_help = "Examples:
  tollkeeper tail
  tollkeeper tail --show ip,path
  tollkeeper tail --api media team=t1 --outcome deny,invalid --for 1min --json")]
#[command(mut_arg("json", |flag| flag.help("Print JSON instead of text, one object per line")))]
#[command(mut_arg("admin", |flag| flag.help(
    "Admin address of a node, as HOST:PORT or a URL, or of several, separated by commas. The \
     command finds the other nodes of a cluster, unless it uses a token"
)))]
pub(super) struct Tail {
    /// Show only requests with these attribute values, such as team=t1, or with a hash from an
    /// earlier line, such as team=#1a2b3c4d. Use `@FILE` to read a value from a file
    #[arg(value_name = "NAME=VALUE")]
    attributes: Vec<Attribute>,
    /// Show only requests for this API
    #[arg(long, value_name = "API")]
    api: Option<String>,
    /// Show only requests with one of these outcomes, separated by commas
    #[arg(long, value_name = "OUTCOME", value_delimiter = ',')]
    #[arg(value_parser = TailOutcome::ALL.map(TailOutcome::name))]
    outcome: Vec<String>,
    /// Reveal the values of these attributes, separated by commas. `path` reveals the path without
    /// its query. The audit log records this
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    show: Vec<String>,
    /// Stop after this long, such as 10s [default: run until interrupted]
    #[arg(long = "for", value_name = "DURATION", value_parser = parse_duration_arg)]
    duration: Option<Duration>,
    #[command(flatten)]
    node: AdminClient,
}

impl Tail {
    pub(super) fn run(self) -> CommandResult {
        let query = self.query()?;
        let is_json = self.node.json;
        let (sender, events) = sync_channel(QUEUED_MAX);
        let mut nodes = Nodes::new(self.node, query, sender)?;
        if !nodes.subscribe_all() {
            return Err(EXIT_FAILED.into());
        }
        std::thread::spawn(move || nodes.keep_subscribed());

        let deadline = self.duration.and_then(|duration| Instant::now().checked_add(duration));
        match (Printer { is_json }).print_events(&events, deadline) {
            Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
                Err(fail(&format!("cannot write the output: {error}")))
            }
            Ok(Backlog::Dropped) => {
                warn("the last lines were dropped, because the output was read too slowly");
                Ok(ExitCode::SUCCESS)
            }
            _ => Ok(ExitCode::SUCCESS),
        }
    }

    fn query(&self) -> Result<TailQuery, ExitCode> {
        let mut attributes = BTreeMap::new();
        for Attribute { name, value } in &self.attributes {
            if attributes.insert(name.clone(), value.clone()).is_some() {
                return Err(fail(&format!("`{name}` is given twice, but a request has one value")));
            }
        }
        let is_named =
            |outcome: &TailOutcome| self.outcome.iter().any(|name| name == outcome.name());
        Ok(TailQuery {
            api: self.api.clone(),
            attributes,
            outcomes: TailOutcome::ALL.into_iter().filter(is_named).collect(),
            show: self.show.iter().cloned().collect(),
        })
    }
}

/// What became of the lines that were not yet printed at the deadline.
#[derive(Debug, PartialEq, Eq)]
enum Backlog {
    Printed,
    /// The queue was full, so an unknown number of lines were still in the connections.
    Dropped,
}

#[derive(Clone, Copy)]
struct Printer {
    is_json: bool,
}

impl Printer {
    fn print_events(
        self,
        events: &Receiver<NodeEvent>,
        deadline: Option<Instant>,
    ) -> io::Result<Backlog> {
        let mut merger = Merger::default();
        let mut printed_at = Instant::now();
        while deadline.is_none_or(|deadline| Instant::now() < deadline) {
            if let Ok(event) = events.recv_timeout(PRINT_INTERVAL) {
                self.handle_event(event, &mut merger)?;
            }
            if printed_at.elapsed() >= PRINT_INTERVAL {
                printed_at = Instant::now();
                self.print_lines(merger.poll_due(printed_at))?;
            }
        }

        let queued: Vec<NodeEvent> = events.try_iter().take(QUEUED_MAX).collect();
        let backlog = if queued.len() < QUEUED_MAX { Backlog::Printed } else { Backlog::Dropped };
        for event in queued {
            self.handle_event(event, &mut merger)?;
        }
        self.print_lines(merger.into_lines())?;
        Ok(backlog)
    }

    fn handle_event(self, event: NodeEvent, merger: &mut Merger) -> io::Result<()> {
        match event.event {
            TailEvent::Request(line) => merger.handle_request(*line, Instant::now()),
            TailEvent::FollowUp(line) => merger.handle_follow_up(*line, Instant::now()),
            TailEvent::Dropped(DroppedLines { dropped, exact }) => {
                let bound = if exact { "" } else { "up to " };
                let lines = if dropped == 1 { "line" } else { "lines" };
                warn(&format!("{} dropped {bound}{dropped} {lines}", event.title));
                if self.is_json {
                    let notice = json!({ "node": event.node, "dropped": dropped, "exact": exact });
                    writeln!(io::stdout(), "{notice}")?;
                }
            }
            TailEvent::Start(_) => {}
        }
        Ok(())
    }

    fn print_lines(self, lines: Vec<TailLine>) -> io::Result<()> {
        let mut out = String::new();
        for line in &lines {
            let text = if self.is_json { json!(line).to_string() } else { format::line_text(line) };
            out.extend([&*printable(&text), "\n"]);
        }
        io::stdout().write_all(out.as_bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_queue_at_the_deadline_means_dropped_lines() {
        for (queued, expected) in [(10, Backlog::Printed), (QUEUED_MAX, Backlog::Dropped)] {
            let (sender, events) = sync_channel(QUEUED_MAX);
            for _ in 0..queued {
                let event = TailEvent::FollowUp(Box::default());
                sender.send(NodeEvent { node: None, title: String::new(), event }).unwrap();
            }
            let backlog = Printer { is_json: false }.print_events(&events, Some(Instant::now()));
            assert_eq!(backlog.unwrap(), expected);
        }
    }
}
