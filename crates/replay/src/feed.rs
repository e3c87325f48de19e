//! The main loop of a replay, which feeds the sorted requests to each policy.

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::Path;

use tollkeeper_access_log::Entry;
use tollkeeper_bulk::write_cell;
use tollkeeper_engine::time::UtcTime;
use tollkeeper_policy::format_time;

use crate::ReplayError;
use crate::log::{EstimatedStarts, Log, LoggedRequest};
use crate::policy_run::PolicyRun;
use crate::range::StartEstimator;

/// How many requests are decided between two updates of the progress bar.
const PROGRESS_REQUESTS: u64 = 1 << 14;

/// The number of requests that the new policy decides differently from the old one.
#[derive(Clone, Copy, Default)]
pub(crate) struct DecisionDiff {
    pub(crate) newly_denied: u64,
    pub(crate) newly_allowed: u64,
}

/// Decides every request under `policy_runs[0]`, and compares with the old policy `policy_runs[1]`
/// if present. Writes the first policy's decisions to the file `decision_writer`, if given.
pub(crate) fn replay(
    log: &Log,
    policy_runs: &mut [PolicyRun<'_>],
    decision_writer: Option<&Path>,
) -> Result<DecisionDiff, ReplayError> {
    let mut decision_writer = decision_writer.map(DecisionWriter::create).transpose()?;
    let bar = (log.feedback.progress_bar)("deciding", log.stats.requests as usize);
    let mut entries = log.sorted.entries()?;
    let mut start_estimator = StartEstimator::new(log)?;

    let mut decision_diff = DecisionDiff::default();
    let mut count = 0_u64;
    while let Some(entry) = entries.next_entry()? {
        let estimated_starts = if log.stats.with_coarse_time > 0 {
            start_estimator.estimate(&entry)?
        } else {
            EstimatedStarts { spread: entry.start, clustered: entry.start }
        };
        let logged = LoggedRequest::new(log, entry, estimated_starts);

        let denial = policy_runs[0].decide(&logged)?;
        if let Some(old) = policy_runs.get_mut(1) {
            match (old.decide(&logged)?, denial) {
                (None, Some(_)) => decision_diff.newly_denied += 1,
                (Some(_), None) => decision_diff.newly_allowed += 1,
                _ => {}
            }
        }
        if let Some(decision_writer) = &mut decision_writer {
            decision_writer.write(
                log,
                &entry,
                denial.map(|cause| policy_runs[0].cause_name(cause)),
            )?;
        }

        count += 1;
        if count.is_multiple_of(PROGRESS_REQUESTS) {
            bar.set_position(count);
        }
    }

    if let Some(DecisionWriter { path, out }) = &mut decision_writer {
        out.flush().map_err(|error| write_error(path, error))?;
    }
    Ok(decision_diff)
}

/// The writer of the `--decisions` CSV file.
struct DecisionWriter<'p> {
    path: &'p Path,
    out: BufWriter<File>,
}

impl<'p> DecisionWriter<'p> {
    fn create(path: &'p Path) -> Result<Self, ReplayError> {
        let mut out = BufWriter::new(File::create(path).map_err(|error| write_error(path, error))?);
        writeln!(out, "file,line,time,decision,by").map_err(|error| write_error(path, error))?;
        Ok(Self { path, out })
    }

    fn write(
        &mut self,
        log: &Log,
        entry: &Entry<'_>,
        denied_by: Option<String>,
    ) -> Result<(), ReplayError> {
        let mut file = String::new();
        write_cell(&log.files[entry.source as usize], &mut file);
        let time = format_time(UtcTime::from_nanos(entry.start));
        let decision = denied_by.map_or("allow,".to_owned(), |cause| format!("deny,{cause}"));
        writeln!(self.out, "{file},{},{time},{decision}", entry.line)
            .map_err(|error| write_error(self.path, error))
    }
}

fn write_error(path: &Path, error: io::Error) -> ReplayError {
    ReplayError::Write(path.display().to_string(), error)
}
