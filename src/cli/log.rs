//! `tollkeeper log inspect`: formats the result of replaying a stopped node's Raft log.

use std::fmt::Display;
use std::io::{self, BufWriter};
use std::path::PathBuf;

use clap::{Args, Subcommand};
use serde_json::{Value, json};

use crate::disk::log::{Position, TornTail};
use crate::node::{self, InspectReport, ReplayedCommand};

use super::cluster::share_holders_text;
use super::{CommandResult, fail_with, print_lines, succeed};

/// Inspect the Raft log of a stopped cluster node
#[derive(Subcommand)]
pub(super) enum LogCommand {
    /// Replay a stopped node's Raft log and summarize the results
    ///
    /// The node must be stopped, because this command locks its data directory. The only change to
    /// the directory is that incomplete snapshots are deleted, as at startup.
    ///
    /// The replay runs the same code as a node. It starts at the first entry, or at the oldest
    /// snapshot if the log was compacted (`serve --keep-log` retains all entries), and ends at the
    /// last entry that the node knew to be committed. Totals cover only the replayed entries. The
    /// state hashes can be compared with those in `cluster status`.
    ///
    /// Checks decided from a quota share (`answer = "memory"`) are not in the log, so `asked` and
    /// `allowed` exclude them. Their units are included in `units`, and shown separately in
    /// `reported`. `waited` counts commands that had to wait for share holders to flush, and were
    /// resubmitted without a decision. `ignored` counts duplicate or out-of-order commands from
    /// share holders.
    ///
    /// Exits 0 on success, and 2 if the log or a snapshot is corrupt or cannot be replayed.
    #[command(after_help = "Examples:
  tollkeeper log inspect --data n1
  tollkeeper log inspect --data n1 --json
  tollkeeper log inspect --data n1 --commands | grep '\"index\":1204,'")]
    Inspect(Inspect),
}

#[derive(Args)]
pub(super) struct Inspect {
    /// The node's data directory
    #[arg(long, value_name = "DIR", env = "TOLLKEEPER_DATA")]
    data: PathBuf,
    /// Replay up to this entry, committed or not [default: the last entry known to be committed]
    #[arg(long, value_name = "INDEX")]
    to: Option<u64>,
    /// Before the summary, print one JSON object per command, in log order, with its index and
    /// position (as in the response to the client), the command and its outcome. Implies --json
    #[arg(long)]
    commands: bool,
    /// Print one JSON object instead of text
    #[arg(long)]
    json: bool,
}

impl LogCommand {
    pub(super) fn run(self) -> CommandResult {
        match self {
            Self::Inspect(inspect) => inspect.run(),
        }
    }
}

impl Inspect {
    fn run(self) -> CommandResult {
        let mut out = BufWriter::new(io::stdout());
        let on_command = move |replayed_command| {
            // A closed pipe is not an error.
            let _ = print_lines(&mut out, &as_line(&replayed_command).to_string());
        };
        let on_command: Option<node::CommandCallback> =
            if self.commands { Some(Box::new(on_command)) } else { None };

        let inspect_report = node::inspect(&self.data, self.to, on_command).map_err(fail_with)?;
        let json = self.json || self.commands;
        let text =
            if json { as_json(&inspect_report).to_string() } else { as_text(&inspect_report) };
        Ok(succeed(&text))
    }
}

fn as_line(replayed_command: &ReplayedCommand) -> Value {
    json!({
        "index": replayed_command.index,
        "position": replayed_command.position,
        "command": replayed_command.command,
        "outcome": replayed_command.outcome,
        "limits": Value::from_iter(replayed_command.charges.iter().cloned()),
    })
}

fn entry_counts(inspect_report: &InspectReport) -> Vec<(&'static str, u64)> {
    let kinds = inspect_report.replayed.kinds;
    vec![
        ("groups", kinds.batches),
        ("changes", kinds.change),
        ("fences", kinds.fence),
        ("checksums", kinds.checksum),
        ("membership", kinds.membership),
        ("blank", kinds.blank),
    ]
}

fn command_counts(inspect_report: &InspectReport) -> Vec<(&'static str, u64)> {
    let command_counts = inspect_report.commands;
    let share_holder_counts = [
        ("waited", command_counts.awaited_flush),
        ("reports", command_counts.flushes),
        ("holding", command_counts.share_holder_commands),
        ("ignored", command_counts.ignored),
    ];
    let mut counts = vec![
        ("allowed", command_counts.allowed),
        ("denied", command_counts.denied),
        ("repeated", command_counts.idempotent_replays),
        ("refused", command_counts.refused),
        ("amended", command_counts.amended),
        ("released", command_counts.released),
        ("renewed", command_counts.renewed),
        ("sessions", command_counts.sessions_opened),
        ("redis", command_counts.redis_calls),
    ];
    if inspect_report.has_share_holders() {
        counts.extend(share_holder_counts);
    }
    counts
}

/// Formats the nonzero counts, as in `5 allowed · 2 denied`.
fn counts_text(counts: &[(&str, u64)]) -> String {
    let above_zero = counts.iter().filter(|(_, count)| *count != 0);
    above_zero.map(|(name, count)| format!("{count} {name}")).collect::<Vec<_>>().join(" · ")
}

fn role(is_voter: bool) -> &'static str {
    if is_voter { "voter" } else { "learner" }
}

fn as_json(inspect_report: &InspectReport) -> Value {
    let replayed = &inspect_report.replayed;
    let terms = replayed.terms.iter().map(|term| {
        json!({ "term": term.term, "leader": term.leader, "first": term.first, "last": term.last })
    });
    let members = replayed.members.iter();
    let members = members.map(
        |member| json!({ "node": member.node, "peer": member.peer, "role": role(member.is_voter) }),
    );

    let limits = inspect_report.limits.iter().map(|limit| {
        let mut row = json!({
            "limit": limit.name,
            "kind": limit.kind,
            "asked": limit.checks,
            "allowed": limit.allowed,
            "units": limit.units,
        });
        if inspect_report.has_share_holders() {
            row["reported"] = limit.flushed_units.into();
        }
        row
    });

    let hex = |hash: u64| format!("{hash:016x}");
    let hashes = replayed.hashes.iter();
    let hashes = hashes.map(|(index, hash)| json!({ "index": index, "state_hash": hex(*hash) }));
    let entries = Value::from_iter(entry_counts(inspect_report));
    let commands = Value::from_iter(command_counts(inspect_report));

    let mut object = json!({
        "node": inspect_report.node,
        "cluster": inspect_report.cluster,
        "id": inspect_report.id,
        "log": log_json(inspect_report),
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
        "policy": hex(inspect_report.policy),
        "keys": inspect_report.keys,
        "state_hash": hex(replayed.hash),
        "hashes": Value::from_iter(hashes),
    });
    if inspect_report.has_share_holders() {
        object["holders"] = json!(inspect_report.holders);
        object["write_offs"] = inspect_report.write_offs.into();
    }
    object
}

fn log_json(inspect_report: &InspectReport) -> Value {
    let position = |position: &Option<Position>| {
        position
            .map(|entry| json!({ "index": entry.index, "term": entry.term, "leader": entry.node }))
    };
    json!({
        "segments": inspect_report.segments,
        "bytes": inspect_report.bytes,
        "records": inspect_report.records,
        "first": inspect_report.first,
        "last": position(&inspect_report.last),
        "purged": position(&inspect_report.purged),
        "committed": position(&inspect_report.committed),
        "vote": inspect_report.vote.map(|vote| {
            json!({ "term": vote.term, "node": vote.node, "granted": vote.is_committed })
        }),
        "to_be_cut_off": inspect_report.torn_tail.as_ref().map(|TornTail { path, offset, detail }| {
            json!({ "file": path, "offset": offset, "what": detail })
        }),
        "may_be_short": inspect_report.may_be_truncated,
    })
}

fn limits_text(inspect_report: &InspectReport) -> Vec<String> {
    let mut lines = Vec::new();
    let row = |[limit, kind, requested, allowed, units, reported]: [&dyn Display; 6]| {
        let row = format!("{limit:<32} {kind:<10} {requested:>12} {allowed:>12} {units:>14}");
        if inspect_report.has_share_holders() { format!("{row} {reported:>14}") } else { row }
    };

    if !inspect_report.limits.is_empty() {
        lines.push(row([&"limit", &"kind", &"asked", &"allowed", &"units", &"reported"]));
    }
    for limit in &inspect_report.limits {
        lines.push(row([
            &limit.name,
            &limit.kind,
            &limit.checks,
            &limit.allowed,
            &limit.units,
            &limit.flushed_units,
        ]));
    }
    lines
}

fn as_text(inspect_report: &InspectReport) -> String {
    let InspectReport { node, cluster, segments, bytes, replayed, policy, keys, .. } =
        inspect_report;
    let [first, to] = [inspect_report.first, replayed.to]
        .map(|at| at.map_or("none".to_owned(), |at| at.to_string()));
    let [last, purged, committed] =
        [inspect_report.last, inspect_report.purged, inspect_report.committed].map(|at| {
            at.map_or("none".to_owned(), |at| format!("{} of term {}", at.index, at.term))
        });
    let mut lines = vec![format!(
        "node {node} of {cluster} · {segments} segments, {bytes} bytes · entries {first} to {last} \
         · purged {purged} · committed {committed}"
    )];
    lines.extend(
        inspect_report
            .vote
            .map(|vote| format!("voted for node {} in term {}", vote.node, vote.term)),
    );
    if let Some(TornTail { path, offset, detail }) = &inspect_report.torn_tail {
        lines.push(format!("the next start will truncate {path} to {offset} bytes: {detail}"));
    }
    if inspect_report.may_be_truncated {
        let reason = "the node lost power without --fsync always: the end of its log may be missing, \
                   so it will not start";
        lines.push(reason.to_owned());
    }

    let from = match replayed.from {
        None => "the first entry".to_owned(),
        Some((number, index)) => format!("snapshot {number}, taken at entry {index}"),
    };
    let later = replayed.not_applied;
    lines.push(format!(
        "replayed from {from} to entry {to}; {later} later entries were not replayed"
    ));

    let entries = counts_text(&entry_counts(inspect_report));
    let commands = counts_text(&command_counts(inspect_report));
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

    lines.extend(limits_text(inspect_report));
    if inspect_report.has_share_holders() {
        lines.push(share_holders_text(&inspect_report.holders, inspect_report.write_offs));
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
            LimitTotals { name, kind: "fixed", checks: 3, allowed: 2, units: 9, flushed_units: 0 };
        let mut inspect_report = InspectReport { limits: vec![limit], ..InspectReport::default() };
        let plain = as_text(&inspect_report) + &as_json(&inspect_report).to_string();
        for word in ["reported", "reports", "holders", "write"] {
            assert!(!plain.contains(word), "{plain}");
        }

        (inspect_report.holders, inspect_report.write_offs) = (vec![1, 3], 1);
        (inspect_report.commands.awaited_flush, inspect_report.commands.flushes) = (2, 5);
        inspect_report.limits[0].flushed_units = 7;
        let text = as_text(&inspect_report).split_whitespace().collect::<Vec<_>>().join(" ");
        let end = "commands: 2 waited · 5 reports limit kind asked allowed units reported \
                   shop.orders fixed 3 2 9 7 holders 1, 3 · write-offs 1 policy";
        assert!(text.contains(end), "{text}");
        let json = as_json(&inspect_report);
        assert_eq!(
            json!([json["holders"], json["write_offs"], json["limits"][0]["reported"]]),
            json!([[1, 3], 1, 7])
        );
        assert_eq!(json["commands"]["reports"], 5);
    }
}
