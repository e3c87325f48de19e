//! `tollkeeper log`: replays the log of a stopped cluster node and prints what it contains.

use std::fmt::Display;
use std::io::{self, BufWriter};
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args, Subcommand};
use serde_json::{Value, json};

use crate::disk::log::Position;
use crate::node::{self, IncompleteRecord, Inspected, Inspection, Line};

use super::cluster::shareholders_text;
use super::{fail, print_lines, succeed};

/// Inspects the log of a cluster node.
#[derive(Args)]
pub(super) struct LogCommand {
    #[command(subcommand)]
    action: LogAction,
}

#[derive(Subcommand)]
enum LogAction {
    /// Replay the log of a stopped node and show what it did
    ///
    /// The node must be stopped; this command locks its data directory. It changes nothing there,
    /// except that it deletes unfinished snapshots, as a start does. The replay runs the same code
    /// as a node. It begins at the first entry, or at the oldest snapshot if the entries before it
    /// were deleted (`serve --keep-log` keeps them), and ends at the last entry that the node knew
    /// to be committed. The totals cover the replayed entries only. The state hashes can be
    /// compared with those of `cluster status`. Exits 0, or 2 if the log or a snapshot is damaged
    /// or cannot be replayed.
    ///
    /// Checks that were answered from memory are not in the log, so `asked` and `allowed` lack them.
    /// Their units are part of `units`, and `reported` says how many they are. A command that `waited`
    /// for the holders decided nothing, and came again. A holder's command is `ignored` if it came twice
    /// or out of order.
    #[command(after_help = "Examples:
  tollkeeper log inspect --data n1
  tollkeeper log inspect --data n1 --json
  tollkeeper log inspect --data n1 --commands | grep '\"index\":1204,'")]
    Inspect(Inspect),
}

#[derive(Args)]
struct Inspect {
    /// The node's data directory
    #[arg(long, value_name = "DIR", env = "TOLLKEEPER_DATA")]
    data: PathBuf,
    /// Replay up to this entry, committed or not [default: the last entry known to be committed]
    #[arg(long, value_name = "INDEX")]
    to: Option<u64>,
    /// First print one JSON object for each command, in log order: index and position (as in the
    /// answer to the client), the command and its outcome. Implies --json
    #[arg(long)]
    commands: bool,
    /// Print one JSON object instead of text
    #[arg(long)]
    json: bool,
}

impl LogCommand {
    pub(super) fn run(self) -> ExitCode {
        match self.action {
            LogAction::Inspect(inspect) => inspect.run(),
        }
    }
}

impl Inspect {
    fn run(self) -> ExitCode {
        let mut out = BufWriter::new(io::stdout());
        let each = move |line| {
            // A closed pipe is not an error.
            let _ = print_lines(&mut out, &as_line(&line).to_string());
        };
        let each: Option<node::EachLine> = if self.commands { Some(Box::new(each)) } else { None };

        let inspected = match node::inspect(&self.data, Inspection { to: self.to, each }) {
            Ok(inspected) => inspected,
            Err(error) => return fail(&error.to_string()),
        };
        let json = self.json || self.commands;
        succeed(&if json { as_json(&inspected).to_string() } else { as_text(&inspected) })
    }
}

fn as_line(line: &Line) -> Value {
    json!({
        "index": line.index,
        "position": line.position,
        "command": line.command,
        "outcome": line.outcome,
        "limits": Value::from_iter(line.charges.iter().cloned()),
    })
}

/// How many entries there are of each kind.
fn entry_counts(inspected: &Inspected) -> Vec<(&'static str, u64)> {
    let kinds = inspected.replayed.kinds;
    vec![
        ("groups", kinds.groups),
        ("changes", kinds.change),
        ("fences", kinds.fence),
        ("checksums", kinds.checksum),
        ("membership", kinds.membership),
        ("blank", kinds.blank),
    ]
}

/// How many commands there are with each outcome.
fn command_counts(inspected: &Inspected) -> Vec<(&'static str, u64)> {
    let commands = inspected.commands;
    let of_shareholders = [
        ("waited", commands.waited),
        ("reports", commands.reports),
        ("holding", commands.holding),
        ("ignored", commands.ignored),
    ];
    let mut counts = vec![
        ("allowed", commands.allowed),
        ("denied", commands.denied),
        ("repeated", commands.repeated),
        ("refused", commands.refused),
        ("amended", commands.amended),
        ("released", commands.released),
        ("renewed", commands.renewed),
        ("sessions", commands.opened),
        ("redis", commands.called),
    ];
    if inspected.has_shareholders() {
        counts.extend(of_shareholders);
    }
    counts
}

/// The counts above zero, as in `5 allowed · 2 denied`.
fn counts_text(counts: &[(&str, u64)]) -> String {
    let above_zero = counts.iter().filter(|(_, count)| *count != 0);
    above_zero.map(|(name, count)| format!("{count} {name}")).collect::<Vec<_>>().join(" · ")
}

fn role(is_voter: bool) -> &'static str {
    if is_voter { "voter" } else { "learner" }
}

fn as_json(inspected: &Inspected) -> Value {
    let replayed = &inspected.replayed;
    let terms = replayed.terms.iter().map(|term| {
        json!({ "term": term.term, "leader": term.leader, "first": term.first, "last": term.last })
    });
    let members = replayed.members.iter();
    let members = members.map(
        |member| json!({ "node": member.node, "peer": member.peer, "role": role(member.is_voter) }),
    );

    let limits = inspected.limits.iter().map(|limit| {
        let mut row = json!({
            "limit": limit.name,
            "kind": limit.kind,
            "asked": limit.asked,
            "allowed": limit.allowed,
            "units": limit.units,
        });
        if inspected.has_shareholders() {
            row["reported"] = limit.reported.into();
        }
        row
    });

    let hex = |hash: u64| format!("{hash:016x}");
    let hashes = replayed.hashes.iter();
    let hashes = hashes.map(|(index, hash)| json!({ "index": index, "state_hash": hex(*hash) }));
    let entries = Value::from_iter(entry_counts(inspected));
    let commands = Value::from_iter(command_counts(inspected));

    let mut object = json!({
        "node": inspected.node,
        "cluster": inspected.cluster,
        "id": inspected.id,
        "log": log_json(inspected),
        "from_snapshot": replayed.from.map(|(number, index)| {
            json!({ "number": number, "index": index })
        }),
        "replayed_to": replayed.to,
        "not_replayed": replayed.not_applied,
        "entries": entries,
        "terms": Value::from_iter(terms),
        "members": Value::from_iter(members),
        "commands": commands,
        "limits": Value::from_iter(limits),
        "cluster_time_ns": replayed.now.time.as_nanos(),
        "policy": hex(inspected.policy),
        "keys": inspected.keys,
        "state_hash": hex(replayed.hash),
        "hashes": Value::from_iter(hashes),
    });
    if inspected.has_shareholders() {
        object["holders"] = json!(inspected.holders);
        object["write_offs"] = inspected.write_offs.into();
    }
    object
}

/// The files of the log, and where its entries begin and end.
fn log_json(inspected: &Inspected) -> Value {
    let position = |position: &Option<Position>| {
        position
            .map(|entry| json!({ "index": entry.index, "term": entry.term, "leader": entry.node }))
    };
    json!({
        "segments": inspected.segments,
        "bytes": inspected.bytes,
        "records": inspected.records,
        "first": inspected.first,
        "last": position(&inspected.last),
        "purged": position(&inspected.purged),
        "committed": position(&inspected.committed),
        "vote": inspected.vote.map(|vote| {
            json!({ "term": vote.term, "node": vote.node, "granted": vote.is_committed })
        }),
        "to_be_cut_off": inspected.cut.as_ref().map(|IncompleteRecord { file, offset, what }| {
            json!({ "file": file, "offset": offset, "what": what })
        }),
        "may_be_short": inspected.may_be_short,
    })
}

/// A table of what the replayed entries have charged to each limit.
fn limits_text(inspected: &Inspected) -> Vec<String> {
    let mut lines = Vec::new();
    let row = |[limit, kind, asked, allowed, units, reported]: [&dyn Display; 6]| {
        let row = format!("{limit:<32} {kind:<10} {asked:>12} {allowed:>12} {units:>14}");
        if inspected.has_shareholders() { format!("{row} {reported:>14}") } else { row }
    };

    if !inspected.limits.is_empty() {
        lines.push(row([&"limit", &"kind", &"asked", &"allowed", &"units", &"reported"]));
    }
    for limit in &inspected.limits {
        lines.push(row([
            &limit.name,
            &limit.kind,
            &limit.asked,
            &limit.allowed,
            &limit.units,
            &limit.reported,
        ]));
    }
    lines
}

fn as_text(inspected: &Inspected) -> String {
    let Inspected { node, cluster, segments, bytes, replayed, policy, keys, .. } = inspected;
    let [first, to] =
        [inspected.first, replayed.to].map(|at| at.map_or("none".to_owned(), |at| at.to_string()));
    let [last, purged, committed] = [inspected.last, inspected.purged, inspected.committed]
        .map(|at| at.map_or("none".to_owned(), |at| format!("{} of term {}", at.index, at.term)));
    let mut lines = vec![format!(
        "node {node} of {cluster} · {segments} segments, {bytes} bytes · entries {first} to {last} \
         · purged {purged} · committed {committed}"
    )];
    lines.extend(
        inspected.vote.map(|vote| format!("voted for node {} in term {}", vote.node, vote.term)),
    );
    if let Some(IncompleteRecord { file, offset, what }) = &inspected.cut {
        lines.push(format!("the next start will truncate {file} to {offset} bytes: {what}"));
    }
    if inspected.may_be_short {
        let why = "the node lost power without --fsync always: the end of its log may be missing, \
                   so it will not start";
        lines.push(why.to_owned());
    }

    let from = match replayed.from {
        None => "the first entry".to_owned(),
        Some((number, index)) => format!("snapshot {number}, taken at entry {index}"),
    };
    let later = replayed.not_applied;
    lines.push(format!(
        "replayed from {from} to entry {to}; {later} later entries were not replayed"
    ));

    let entries = counts_text(&entry_counts(inspected));
    let commands = counts_text(&command_counts(inspected));
    lines.push(format!("entries: {entries}\ncommands: {commands}"));
    for term in &replayed.terms {
        lines.push(format!(
            "term {}: node {} led entries {} to {}",
            term.term, term.leader, term.first, term.last
        ));
    }
    for member in &replayed.members {
        lines.push(format!("member {} at {}, {}", member.node, member.peer, role(member.is_voter)));
    }

    lines.extend(limits_text(inspected));
    if inspected.has_shareholders() {
        lines.push(shareholders_text(&inspected.holders, inspected.write_offs));
    }
    if let Some((index, hash)) = replayed.hashes.last() {
        lines.push(format!("nodes last compared their state at entry {index}: {hash:016x}"));
    }
    lines.push(format!(
        "policy {policy:016x} · {keys} counters · state hash {:016x}",
        replayed.hash
    ));
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use crate::node::LimitTotals;

    use super::*;

    #[test]
    fn only_a_log_with_holders_shows_reported_units_and_write_offs() {
        let name = "shop.orders".to_owned();
        let limit =
            LimitTotals { name, kind: "fixed", asked: 3, allowed: 2, units: 9, reported: 0 };
        let mut inspected = Inspected { limits: vec![limit], ..Inspected::default() };
        let plain = as_text(&inspected) + &as_json(&inspected).to_string();
        for word in ["reported", "reports", "holders", "write"] {
            assert!(!plain.contains(word), "{plain}");
        }

        (inspected.holders, inspected.write_offs) = (vec![1, 3], 1);
        (inspected.commands.waited, inspected.commands.reports) = (2, 5);
        inspected.limits[0].reported = 7;
        let text = as_text(&inspected).split_whitespace().collect::<Vec<_>>().join(" ");
        let end = "commands: 2 waited · 5 reports limit kind asked allowed units reported \
                   shop.orders fixed 3 2 9 7 holders 1, 3 · write-offs 1 policy";
        assert!(text.contains(end), "{text}");
        let json = as_json(&inspected);
        assert_eq!(
            json!([json["holders"], json["write_offs"], json["limits"][0]["reported"]]),
            json!([[1, 3], 1, 7])
        );
        assert_eq!(json["commands"]["reports"], 5);
    }
}
