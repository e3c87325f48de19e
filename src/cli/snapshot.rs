//! `tollkeeper snapshot`: verifies a snapshot file, or asks a server to take a snapshot.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Subcommand};
use serde_json::{Value, json};

use crate::admin::bodies::SnapshotReport;
use crate::disk::{
    Damage, Format, LimitName, SectionKind, VERSION, VerifiedSnapshot, format_id, map_file,
};

use super::http::AdminClient;
use super::{fail, print_output, succeed};

/// How long to wait for an unresponsive server. The snapshot itself may take longer.
const IDLE_TIMEOUT: Duration = Duration::from_secs(20);

/// Inspect a snapshot file, or take a snapshot now
#[derive(Subcommand)]
pub(super) enum SnapshotCommand {
    /// Verify a snapshot file and summarize its contents
    ///
    /// Verifies every byte, and does not need a server. Exits 0 if the file is intact. Otherwise,
    /// prints the location of the corruption and exits 2.
    #[command(after_help = "Examples:
  tollkeeper snapshot inspect data/000000000007.snap
  tollkeeper snapshot inspect data/000000000007.snap --json")]
    Inspect(Inspect),
    /// Take a snapshot on a running server
    ///
    /// Waits until the snapshot is on disk. Exits 0 on success, and 2 on an error.
    #[command(after_help = "Examples:
  tollkeeper snapshot now
  tollkeeper snapshot now --admin 127.0.0.1:7442 --json")]
    Now(AdminClient),
}

#[derive(Args)]
pub(super) struct Inspect {
    /// The snapshot file
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Print one JSON object instead of text
    #[arg(long)]
    json: bool,
}

impl SnapshotCommand {
    pub(super) fn run(self) -> ExitCode {
        match self {
            Self::Inspect(inspect) => inspect.run(),
            Self::Now(node) => {
                let answer = node.post_with_timeout("/v1/snapshot", &json!({}), IDLE_TIMEOUT);
                node.show(answer, |SnapshotReport { file, counters, bytes, seconds }| {
                    format!("{file} · {counters} counters · {bytes} bytes · {seconds:.2} s")
                })
            }
        }
    }
}

impl Inspect {
    fn run(self) -> ExitCode {
        let name = self.file.display();
        let bytes = match map_file(&self.file) {
            Ok(bytes) => bytes,
            Err(error) => return fail(&format!("cannot read {name}: {error}")),
        };

        let verified = VerifiedSnapshot::verify(bytes);
        let limits = verified.as_ref().map_err(Clone::clone).and_then(VerifiedSnapshot::limits);
        match (verified, limits) {
            (Ok(verified), Ok(limits)) if self.json => {
                succeed(&report(&verified, &limits).to_string())
            }
            (Ok(verified), Ok(limits)) => succeed(&as_text(&verified, limits.len())),
            (Err(damage), _) | (_, Err(damage)) => {
                if self.json {
                    print_output(&damage_as_json(&damage).to_string());
                }
                fail(&format!("{name} is damaged: {damage}"))
            }
        }
    }
}

fn damage_as_json(damage: &Damage) -> Value {
    json!({
        "whole": false,
        "section": damage.section.map(|(number, _)| number),
        "section_kind": damage.section.map(|(_, kind)| kind.name()),
        "offset": damage.offset,
        "what": damage.detail,
    })
}

/// Describes an intact snapshot as JSON.
pub(super) fn report(verified: &VerifiedSnapshot, limits: &[LimitName]) -> Value {
    let outline = verified.outline();
    let header = outline.header;
    let counts = outline.counts;
    let sections = |kind| outline.sections.iter().filter(|section| section.kind == kind).count();
    let limits = limits.iter().map(|limit| {
        json!({
            "number": limit.id.0,
            "kind": limit.kind.name(),
            "api": limit.api,
            "name": limit.name,
            "window": (!limit.window.is_empty()).then_some(&limit.window),
        })
    });

    json!({
        "whole": true,
        "format": VERSION,
        "data_format": Format::parse_trailer(verified.cluster_section()),
        "number": header.number,
        "instance": format_id(header.instance),
        "time_ns": header.time.as_nanos(),
        "utc_ns": header.utc.as_nanos(),
        "wall_ns": header.wall.as_nanos(),
        "policy_version": format!("{:016x}", header.policy_version),
        "applied_index": header.applied.index,
        "applied_term": header.applied.term,
        "bytes": counts.bytes,
        "sections": counts.sections,
        "counters": {
            "narrow": counts.narrow,
            "wide": counts.cells,
            "sliding": counts.rings,
            "permits": counts.permit_entries,
            "redis": counts.redis_keys,
            "all": counts.counters(),
            "changed_meanwhile": counts.before_images,
        },
        "sessions": counts.sessions,
        "balances": balance_count(verified),
        "windows": sections(SectionKind::Windows),
        "limits": Value::from_iter(limits),
    })
}

/// Counts the records in the balance sections, which include voided ids.
fn balance_count(verified: &VerifiedSnapshot) -> u64 {
    let sections = verified.outline().sections.iter();
    sections
        .filter(|section| section.kind == SectionKind::Balances)
        .map(|section| u64::from(section.records))
        .sum()
}

fn as_text(verified: &VerifiedSnapshot, limits: usize) -> String {
    let header = verified.outline().header;
    let counts = verified.outline().counts;
    format!(
        "snapshot   {} of instance {} · format {VERSION} · whole\n\
         taken at   {:.3} s of cluster time, {:.3} s since 1970\n\
         policy     version {:016x} · {limits} limits\n\
         counters   {} narrow, {} wide, {} sliding, {} permits; {} changed during the snapshot\n\
         redis      {} keys\n\
         sessions   {}\n\
         credits    {} balances and voided ids\n\
         file       {} bytes in {} sections\n",
        header.number,
        format_id(header.instance),
        header.time.as_nanos() as f64 / 1e9,
        header.wall.as_nanos() as f64 / 1e9,
        header.policy_version,
        counts.narrow,
        counts.cells,
        counts.rings,
        counts.permit_entries,
        counts.before_images,
        counts.redis_keys,
        counts.sessions,
        balance_count(verified),
        counts.bytes,
        counts.sections,
    )
}
